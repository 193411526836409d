// The direct collectives for device arrays, which need net.devices(). Each is one kernel per rank, whatever its size,
// which passes the arrays through the ranks' inboxes (core/device_meeting.h). Arguments and results are those of
// algo/shared_memory/direct.cc.
#pragma once
#include "algo/collectives.h"

namespace pycoll::algo::pipelined {

void allreduce(Net& net, ConstBuffer in, Buffer out, Reduction reduction);
void reduce(Net& net, ConstBuffer in, Buffer out, int root, Reduction reduction);
void reduce_scatter(Net& net, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction, int first);
void broadcast(Net& net, Buffer x, int root);
void allgather(Net& net, ConstBuffer in, Buffer out, const Layout& layout);
void gather(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout);
void scatter(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout);
void alltoall(Net& net, ConstBuffer in, const Layout& sent, Buffer out, const Layout& received, size_t most);

}  // namespace pycoll::algo::pipelined

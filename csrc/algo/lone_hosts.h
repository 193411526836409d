// A host with a slow uplink or downlink is a site by itself, a lone host. Its link carries the least if it owns no
// chunk of an allreduce: it then sends its array once, and receives the result once. In an allgather, and with tiles,
// it sends its part once to each other site, which passes it on. Short payloads on a distant link may go straight to
// all ranks instead, where that takes less time.
#pragma once
#include <span>
#include <vector>

#include "algo/collectives.h"
#include "pattern/topology.h"

namespace pycoll::algo {

// The number of lone hosts, if their links are taken for the slowest. Otherwise it is 0.
int slow_hosts_of(const pattern::Topology& topology, LinkSpeed link);

// The members of an exchange that own its chunks, ascending. Empty: all do.
using Owners = std::vector<int>;
// For a job that has slow hosts. `members` are ranks of the topology.
Owners owners_among(const pattern::Topology& topology, std::span<const int> members);
// One chunk for each of `members`, from one for each owner.
Layout layout_for(const Owners& owners, const Layout& chunks, int members);

// Whether a slow host saves more time by sending a payload once than the others need to pass it on.
bool forwarding_pays(size_t bytes, LinkSpeed link);
// A dense allreduce or allgather in place, on multilevel's routes. `layout` is that of an allgather.
void multilevel_among(Kind kind, Net& net, const Owners& owners, Buffer x, const Layout& layout, Scratch& scratch);

}  // namespace pycoll::algo

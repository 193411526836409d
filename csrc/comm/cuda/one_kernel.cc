#include "comm/cuda/one_kernel.h"

#include "comm/dispatch.h"

namespace pycoll {
namespace {

class OneKernel {
 public:
  OneKernel(const Call& call, DeviceBounce& node, const DeviceExchange& exchange, Deadline deadline)
      : call_(call),
        node_(node),
        exchange_(exchange),
        deadline_(deadline),
        reduction_(reduction_of(call, int(exchange.meeting.ranks))) {}

  // Reduces or copies this rank's result from all ranks' inputs.
  void collect(const std::vector<const std::byte*>& inputs) {
    const int rank = int(exchange_.meeting.rank), ranks = int(inputs.size());
    const bool is_root = rank == call_.root;
    const auto begin = [&] { return call_.layout[size_t(rank)].begin; };
    switch (call_.kind) {
      case Kind::allreduce: return reduce(call_.out, {}, inputs, 0);
      case Kind::reduce_scatter: return reduce(call_.out, {}, inputs, begin());
      case Kind::reduce:  // Other ranks reduce zero elements, so that they pass as many barriers as the root.
        return reduce(is_root ? call_.out : Buffer{nullptr, 0, call_.in.dtype, call_.device}, {}, inputs, 0);
      case Kind::broadcast:
        if (!is_root) copy(call_.out, inputs, call_.root, 0);
        break;
      case Kind::scatter: copy(call_.out, inputs, call_.root, begin()); break;
      case Kind::gather:
      case Kind::allgather:
        if (call_.kind == Kind::gather && !is_root) break;
        for (int peer = 0; peer < ranks; ++peer) copy(call_.out[call_.layout[size_t(peer)]], inputs, peer, 0);
        break;
      case Kind::alltoall:
        for (int peer = 0; peer < ranks; ++peer) copy(call_.out[call_.received[size_t(peer)]], inputs, peer, begin());
        break;
      default: break;  // a barrier
    }
    node_.run(exchange_, deadline_, [&](const DeviceExchange& exchange) {
      device_runtime().copy_with_peers(exchange, copies_, current_stream());
    });
  }

  // Sums `dst.count` elements of all inputs, from element `first` on, into `dst` and each of `also`.
  void reduce(Buffer dst, const std::vector<std::byte*>& also, std::vector<const std::byte*> inputs, size_t first) {
    for (const std::byte*& input : inputs) input += first * size_of(dst.dtype);
    node_.run(exchange_, deadline_, [&](const DeviceExchange& exchange) {
      device_runtime().reduce_with_peers(exchange, dst, also, inputs, reduction_.op, reduction_.divisor,
                                         current_stream());
    });
  }

 private:
  void copy(Buffer to, const std::vector<const std::byte*>& inputs, int peer, size_t first) {
    const std::byte* const from = inputs[size_t(peer)] + first * size_of(to.dtype);
    if (to.count == 0 || to.data == from) return;
    copies_.push_back({to.data, from, to.bytes()});
  }

  const Call& call_;
  DeviceBounce& node_;
  const DeviceExchange exchange_;
  const Deadline deadline_;
  const algo::Reduction reduction_;
  std::vector<DeviceCopy> copies_;
};

}  // namespace

void one_shot(const Call& call, DeviceBounce& node, Deadline deadline) {
  std::vector<const std::byte*> inputs;
  const DeviceExchange exchange = node.show(gives(call, node.rank()) ? call.in : ConstBuffer{}, inputs, deadline);
  OneKernel(call, node, exchange, deadline).collect(inputs);
}

void two_shot(const Call& call, const algo::Places& places, DeviceBounce& node, Deadline deadline) {
  const DeviceExchange exchange = node.exchange(deadline);
  OneKernel kernel(call, node, exchange, deadline);
  if (call.kind != Kind::allreduce) return kernel.collect(places.in);
  const size_t rank = exchange.meeting.rank;
  const Range mine = Partition{call.in.count, places.in.size()}[rank];
  std::vector<std::byte*> also;
  for (size_t peer = 0; peer < places.out.size(); ++peer)
    if (peer != rank) also.push_back(places.out[peer] + mine.begin * size_of(call.in.dtype));
  kernel.reduce(call.out[mine], also, places.in, mine.begin);
}

}  // namespace pycoll

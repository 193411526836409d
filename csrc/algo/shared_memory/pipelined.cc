// Cost for S bytes a rank: allreduce and broadcast write at most 2S(P-1)/P bytes to peers, in ceil(S / 4 MiB) + 1
// meetings. The others write to a peer only what it ends with, or has to sum.
#include "algo/shared_memory/pipelined.h"

namespace pycoll::algo::pipelined {
namespace {

// Returns chunks that begin at multiples of 16 bytes, so that the kernel copies whole vectors.
Layout vector_chunks(ConstBuffer x, int ranks) {
  const size_t lanes = 16 / size_of(x.dtype), vectors = (x.count + lanes - 1) / lanes;
  const size_t each = (vectors + size_t(ranks) - 1) / size_t(ranks) * lanes;
  Layout layout;
  for (size_t rank = 0; rank < size_t(ranks); ++rank) layout.push_back(segment_of({0, x.count}, rank, each));
  return layout;
}

class Router {
 public:
  Router(Net& net, size_t longest, DType dtype) : net_(net) {
    routing_.longest = longest * size_of(dtype);
    routing_.dtype = dtype;
  }

  void send(int peer, ConstBuffer x) { routing_.sent[peer] = {const_cast<std::byte*>(x.data), x.bytes()}; }
  void receive(int peer, Buffer x) { routing_.received[peer] = {x.data, x.bytes()}; }
  void send_chunks(ConstBuffer x, const Layout& layout) {
    for (int peer = 0; peer < net_.size(); ++peer) send(peer, x[layout[size_t(peer)]]);
  }
  void receive_chunks(Buffer x, const Layout& layout) {
    for (int peer = 0; peer < net_.size(); ++peer) receive(peer, x[layout[size_t(peer)]]);
  }
  // Makes this rank reduce what `sources` ranks from `first` on send it, and forward the result to `receivers`.
  void reduce(const Layout& layout, Reduction reduction, int first, int sources, uint64_t receivers) {
    routing_.reduced = layout[size_t(net_.rank())].count * size_of(routing_.dtype);
    routing_.op = reduction.op, routing_.divisor = reduction.divisor;
    routing_.first = uint32_t(first), routing_.sources = uint32_t(sources), routing_.receivers = receivers;
  }
  // Launches the kernel, which skips this rank's own chunk if that is already in place.
  void run() {
    DeviceRouting::Piece &sent = routing_.sent[net_.rank()], &received = routing_.received[net_.rank()];
    if (routing_.sources == 0 && sent.data == received.data) sent = received = {};
    if (routing_.longest) net_.devices()->run(routing_, net_.deadline());
  }

 private:
  Net& net_;
  DeviceRouting routing_;
};

constexpr uint64_t kAllRanks = ~uint64_t(0);
constexpr uint64_t only(int rank) {
  return uint64_t(1) << rank;
}

void reduce_to(Net& net, ConstBuffer in, Buffer out, uint64_t receivers, Reduction reduction) {
  const Layout chunks = vector_chunks(in, net.size());
  Router router(net, largest_of(chunks), in.dtype);
  router.send_chunks(in, chunks);
  router.reduce(chunks, reduction, 0, net.size(), receivers);
  if (receivers & only(net.rank())) router.receive_chunks(out, chunks);
  router.run();
}

}  // namespace

void allreduce(Net& net, ConstBuffer in, Buffer out, Reduction reduction) {
  reduce_to(net, in, out, kAllRanks, reduction);
}

void reduce(Net& net, ConstBuffer in, Buffer out, int root, Reduction reduction) {
  reduce_to(net, in, out, only(root), reduction);
}

void reduce_scatter(Net& net, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction, int first) {
  Router router(net, largest_of(layout), in.dtype);
  router.send_chunks(in, layout);
  router.reduce(layout, reduction, first, net.size(), only(net.rank()));
  router.receive(net.rank(), out);
  router.run();
}

// Every rank passes a chunk on, so that the root sends each byte once. The `or` of one source is a copy of its bits.
void broadcast(Net& net, Buffer x, int root) {
  const Buffer bytes{x.data, x.bytes(), DType::u8, x.device};
  const Layout chunks = vector_chunks(bytes, net.size());
  Router router(net, largest_of(chunks), DType::u8);
  net.rank() == root ? router.send_chunks(bytes, chunks) : router.receive_chunks(bytes, chunks);
  router.reduce(chunks, {ReduceOp::bor}, root, 1, ~only(root));
  router.run();
}

void allgather(Net& net, ConstBuffer in, Buffer out, const Layout& layout) {
  Router router(net, largest_of(layout), out.dtype);
  for (int peer = 0; peer < net.size(); ++peer) router.send(peer, in);
  router.receive_chunks(out, layout);
  router.run();
}

void gather(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout) {
  Router router(net, largest_of(layout), in.dtype);
  router.send(root, in);
  if (net.rank() == root) router.receive_chunks(out, layout);
  router.run();
}

void scatter(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout) {
  Router router(net, largest_of(layout), out.dtype);
  if (net.rank() == root) router.send_chunks(in, layout);
  router.receive(root, out);
  router.run();
}

void alltoall(Net& net, ConstBuffer in, const Layout& sent, Buffer out, const Layout& received, size_t most) {
  Router router(net, most, in.dtype);
  router.send_chunks(in, sent);
  router.receive_chunks(out, received);
  router.run();
}

}  // namespace pycoll::algo::pipelined

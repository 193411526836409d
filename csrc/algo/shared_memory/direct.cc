// Direct collectives through bounce buffers in shared memory: block by block, every rank puts what its peers need into
// its own buffer, and after a barrier reads what it needs from theirs. Each block gets its own region of the buffers,
// so one barrier per block is enough: all readers of a region have passed another barrier before it is reused.
// Cost for S bytes in blocks of B (at most 64 KiB; allreduce of more than 2 ranks S/4, 16 to 128 KiB): allreduce of 2
// ranks ceil(S/B) barriers, S bytes read from the peer; of more ranks ceil(S/B) + 1 barriers, 2S(P-1)/P bytes read from
// peers. All others: ceil(S/B) barriers, and only what the rank ends with is read, less its own, S being the largest
// rank's input; blocks of scatter, reduce_scatter and alltoall are B/P a rank. Where many ranks have a common buffer,
// allreduce and reduce go in blocks of 128 KiB, and leave the sums there.
#include <array>

#include "algo/collectives.h"
#include "algo/local.h"
#include "algo/shared_memory/pipelined.h"
#include "core/copy.h"
#include "kernels/reduce.h"

namespace pycoll::algo {
namespace {

class BounceBuffers {
 public:
  // `result` is the size of this rank's result in bytes.
  BounceBuffers(Net& net, DType dtype, size_t result = 0)
      : net_(net), memory_(*net.shared()), dtype_(dtype), results_(result_stores(net, result)) {}

  size_t elements() const { return memory_.bounce_bytes() / size_of(dtype_); }
  // Return the elements per barrier: the preferred number, that number limited to the buffer, and one rank's share of
  // it.
  size_t preferred_block() const { return memory_.block_bytes() / size_of(dtype_); }
  size_t block() const { return std::min(elements(), preferred_block()); }
  size_t slot() const { return std::max(block() / size_t(net_.size()), size_t(1)); }
  // Reserves `count` elements in every rank's buffer, which put() fills before the next barrier().
  void allocate(size_t count) {
    bytes_ = count * size_of(dtype_);
    writable_ = memory_.allocate(bytes_);
  }
  void put(size_t at, ConstBuffer x) {
    std::byte* const to = memory_.bounce(net_.rank(), writable_) + at * size_of(dtype_);
    copy_into({to, x.count, dtype_}, x, memory_.bounce_stores());
  }
  void barrier() {
    if (bytes_ >= SharedMemory::kProbingBytes) memory_.allow_probe(bytes_);
    memory_.barrier(net_.deadline());
    readable_ = writable_;
  }
  // Returns what a peer put into its buffer before the last barrier().
  const std::byte* of(int peer, size_t at, size_t count) {
    memory_.note_access(peer, count * size_of(dtype_));
    return memory_.bounce(peer, readable_) + at * size_of(dtype_);
  }
  void get(Buffer out, int peer, size_t at) {
    if (out.count) copy_into(out, {of(peer, at, out.count), out.count, dtype_}, results_);
  }
  // Copies this rank's own data to the result.
  void keep(Buffer out, ConstBuffer x) { copy_into(out, x, results_); }
  // Sums `own` and the peers' buffers from element `at` on into `out`, in rank order beginning with rank `first`.
  void reduce(ConstBuffer own, Buffer out, size_t at, Reduction reduction, int first = 0) {
    inputs_.clear();
    for (int i = 0; i < net_.size(); ++i) {
      const int peer = (first + i) % net_.size();
      inputs_.push_back(peer == net_.rank() ? own.data : of(peer, at, out.count));
    }
    reduce_inputs(out, inputs_, reduction);
  }

 private:
  Net& net_;
  SharedMemory& memory_;
  DType dtype_;
  Stores results_;
  size_t writable_ = 0, readable_ = 0, bytes_ = 0;
  std::vector<const std::byte*> inputs_;
};

// Returns the elements in a block of an allreduce. Blocks are short enough that publishing one, summing another and
// reading a third overlap, and long enough that barriers do not dominate. They leave room for the sums behind them.
size_t allreduce_block(size_t buffer, size_t preferred_block, size_t count, int ranks) {
  constexpr size_t kBlocks = 4;
  const size_t room = buffer * size_t(ranks) / (size_t(ranks) + 1) - 1;
  return std::min(std::clamp(count / kBlocks, preferred_block / 4, preferred_block * 2), room);
}

constexpr size_t blocks_of(size_t count, size_t block) {
  return count == 0 ? 0 : (count + block - 1) / block;
}

// Reduces a few inputs at a time, with the same bits as reduce_all, because a processor prefetches only a few streams.
// 16-bit floats take one pass, since they are rounded once. `out` must not be an input, and the pointers in `inputs`
// are changed.
void reduce_in_passes(Buffer out, std::span<const std::byte*> inputs, Reduction reduction) {
  constexpr size_t kStreams = 5;
  for (; inputs.size() > kStreams && !is_half(out.dtype) && !reduction.by_tree; inputs = inputs.subspan(kStreams - 1)) {
    kernels::reduce_all(out, inputs.first(kStreams), reduction.op);
    inputs[kStreams - 1] = out.data;
  }
  reduce_inputs(out, inputs, reduction);
}

// Reduces over many ranks, into `out` wherever that is not empty. The sums go to the common buffer, so that a rank
// reads them in one piece. If only some ranks sum a block, the following ranks sum the next block.
void reduce_many(Net& net, ConstBuffer in, Buffer out, Reduction reduction) {
  constexpr size_t kBlockBytes = 128 << 10;
  SharedMemory& memory = *net.shared();
  const size_t ranks = size_t(net.size()), element = size_of(in.dtype);
  const size_t block = std::min(kBlockBytes / element, in.count), blocks = blocks_of(in.count, block);
  const size_t reducers = size_t(memory.reducers(block * element, net.size()));
  const size_t line = 64 / element, piece = blocks_of(blocks_of(block, reducers), line) * line;
  const auto range_of = [&](size_t b) { return segment_of({0, in.count}, b, block); };
  std::vector<const std::byte*> inputs(ranks);
  // Between two barriers a rank publishes block b, sums its piece of block b - 1, and reads the sum of block b - 2.
  for (size_t b = 0, writable = 0; b <= blocks + 1; ++b) {
    if (b > 0 && block * element >= SharedMemory::kProbingBytes) memory.allow_probe(block * element);
    if (b > 0) memory.barrier(net.deadline());
    const size_t readable = writable;
    if (b <= blocks) writable = memory.allocate(block * element);
    if (b < blocks)
      copy_into({memory.bounce(net.rank(), writable), range_of(b).count, in.dtype}, in[range_of(b)],
                memory.bounce_stores());
    if (b > 0 && b <= blocks) {
      const size_t turn = (size_t(net.rank()) + ranks - (b - 1) * reducers % ranks) % ranks;
      if (const Range mine = segment_of({0, range_of(b - 1).count}, turn, piece); mine.count) {
        const size_t at = mine.begin * element;
        for (size_t peer = 0; peer < ranks; ++peer) inputs[peer] = memory.bounce(int(peer), readable) + at;
        reduce_in_passes({memory.common(writable) + at, mine.count, in.dtype}, inputs, reduction);
      }
    }
    if (b > 1 && out.count) copy_into(out[range_of(b - 2)], {memory.common(readable), range_of(b - 2).count, in.dtype});
  }
}

}  // namespace

// Runs the allreduce of two ranks, which both sum whole blocks. That moves as many bytes as if each summed half and
// passed it on, and needs half the barriers. Between two barriers a rank publishes block b and sums block b - 1.
static void allreduce_pair(Net& net, ConstBuffer in, Buffer out, Reduction reduction) {
  BounceBuffers buffers(net, in.dtype);
  const size_t block = std::min(buffers.block(), in.count), blocks = blocks_of(in.count, block);
  for (size_t b = 0; b <= blocks; ++b) {
    if (b > 0) buffers.barrier();
    if (b < blocks) {
      buffers.allocate(block);
      buffers.put(0, in[segment_of({0, in.count}, b, block)]);
    }
    if (b > 0) {
      const Range summed = segment_of({0, in.count}, b - 1, block);
      buffers.reduce(in[summed], out[summed], 0, reduction);
    }
  }
}

void direct_allreduce(Net& net, ConstBuffer in, Buffer out, Reduction reduction) {
  if (net.size() == 1) return kernels::reduce_all(out, std::array{in.data}, reduction.op, reduction.divisor);
  if (in.count == 0) return;
  if (net.devices()) return pipelined::allreduce(net, in, out, reduction);
  if (net.size() == 2) return allreduce_pair(net, in, out, reduction);
  if (net.shared()->has_common()) return reduce_many(net, in, out, reduction);
  BounceBuffers buffers(net, in.dtype);
  const size_t block = allreduce_block(buffers.elements(), buffers.preferred_block(), in.count, net.size()),
               blocks = blocks_of(in.count, block);
  const size_t most = (block + size_t(net.size()) - 1) / size_t(net.size());
  const auto part = [&](size_t b, int rank) {
    const Range whole = segment_of({0, in.count}, b, block);
    const Range r = Partition{whole.count, size_t(net.size())}[size_t(rank)];
    return Range{whole.begin + r.begin, r.count};
  };
  // Between two barriers a rank publishes block b, sums its part of block b - 1 and publishes that sum behind it, and
  // reads the others' sums of block b - 2.
  for (size_t b = 0; b <= blocks + 1; ++b) {
    if (b > 0) buffers.barrier();
    if (b <= blocks) buffers.allocate(block + most);
    if (b < blocks) {
      for (int peer = 0; peer < net.size(); ++peer)
        if (peer != net.rank()) buffers.put(part(b, peer).begin - b * block, in[part(b, peer)]);
    }
    if (b > 0 && b <= blocks) {
      const Range mine = part(b - 1, net.rank());
      buffers.reduce(in[mine], out[mine], mine.begin - (b - 1) * block, reduction);
      buffers.put(block, out[mine]);
    }
    if (b > 1) {
      for (int peer = 0; peer < net.size(); ++peer)
        if (peer != net.rank()) buffers.get(out[part(b - 2, peer)], peer, block);
    }
  }
}

void direct_reduce(Net& net, ConstBuffer in, Buffer out, int root, Reduction reduction) {
  if (net.devices()) return pipelined::reduce(net, in, out, root, reduction);
  if (net.shared()->has_common() && in.count)
    return reduce_many(net, in, net.rank() == root ? out : Buffer{nullptr, 0, in.dtype}, reduction);
  BounceBuffers buffers(net, in.dtype);
  const size_t block = std::min(buffers.block(), in.count);
  for (size_t b = 0; b < blocks_of(in.count, block); ++b) {
    const Range range = segment_of({0, in.count}, b, block);
    buffers.allocate(range.count);
    if (net.rank() != root) buffers.put(0, in[range]);
    buffers.barrier();
    if (net.rank() == root) buffers.reduce(in[range], out[range], 0, reduction);
  }
}

void direct_broadcast(Net& net, Buffer x, int root) {
  if (net.devices()) return pipelined::broadcast(net, x, root);
  BounceBuffers buffers(net, x.dtype, x.bytes());
  const size_t block = std::min(buffers.block(), x.count);
  for (size_t b = 0; b < blocks_of(x.count, block); ++b) {
    const Range range = segment_of({0, x.count}, b, block);
    buffers.allocate(range.count);
    if (net.rank() == root) buffers.put(0, x[range]);
    buffers.barrier();
    if (net.rank() != root) buffers.get(x[range], root, 0);
  }
}

void direct_allgather(Net& net, ConstBuffer in, Buffer out, const Layout& layout) {
  if (net.devices()) return pipelined::allgather(net, in, out, layout);
  BounceBuffers buffers(net, out.dtype, out.bytes());
  const size_t block = std::min(buffers.block(), largest_of(layout));
  for (size_t b = 0; b < blocks_of(largest_of(layout), block); ++b) {
    const ConstBuffer own = in[segment_of({0, in.count}, b, block)];
    buffers.allocate(block);
    buffers.put(0, own);
    buffers.barrier();
    for (int peer = 0; peer < net.size(); ++peer) {
      const Buffer to = out[segment_of(layout[size_t(peer)], b, block)];
      peer == net.rank() ? buffers.keep(to, own) : buffers.get(to, peer, 0);
    }
  }
}

void direct_gather(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout) {
  if (net.devices()) return pipelined::gather(net, in, out, root, layout);
  BounceBuffers buffers(net, in.dtype, out.bytes());
  const size_t block = std::min(buffers.block(), largest_of(layout));
  for (size_t b = 0; b < blocks_of(largest_of(layout), block); ++b) {
    const ConstBuffer own = in[segment_of({0, in.count}, b, block)];
    buffers.allocate(block);
    if (net.rank() != root) buffers.put(0, own);
    buffers.barrier();
    if (net.rank() != root) continue;
    for (int peer = 0; peer < net.size(); ++peer) {
      const Buffer to = out[segment_of(layout[size_t(peer)], b, block)];
      peer == root ? buffers.keep(to, own) : buffers.get(to, peer, 0);
    }
  }
}

// Scatter, reduce-scatter and alltoall divide a buffer into one slot per peer.

void direct_scatter(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout) {
  if (net.devices()) return pipelined::scatter(net, in, out, root, layout);
  BounceBuffers buffers(net, out.dtype, out.bytes());
  const size_t slot = std::min(buffers.slot(), largest_of(layout));
  for (size_t b = 0; b < blocks_of(largest_of(layout), slot); ++b) {
    const Buffer to = out[segment_of({0, out.count}, b, slot)];
    buffers.allocate(slot * layout.size());
    if (net.rank() == root) {
      for (size_t peer = 0; peer < layout.size(); ++peer)
        if (int(peer) != root) buffers.put(peer * slot, in[segment_of(layout[peer], b, slot)]);
      buffers.keep(to, in[segment_of(layout[size_t(root)], b, slot)]);
    }
    buffers.barrier();
    if (net.rank() != root) buffers.get(to, root, size_t(net.rank()) * slot);
  }
}

void direct_reduce_scatter(Net& net, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction, int first) {
  if (net.devices()) return pipelined::reduce_scatter(net, in, out, layout, reduction, first);
  BounceBuffers buffers(net, in.dtype);
  const size_t rank = size_t(net.rank()), slot = std::min(buffers.slot(), largest_of(layout));
  for (size_t b = 0; b < blocks_of(largest_of(layout), slot); ++b) {
    buffers.allocate(slot * layout.size());
    for (size_t peer = 0; peer < layout.size(); ++peer)
      if (peer != rank) buffers.put(peer * slot, in[segment_of(layout[peer], b, slot)]);
    buffers.barrier();
    buffers.reduce(in[segment_of(layout[rank], b, slot)], out[segment_of({0, out.count}, b, slot)], rank * slot,
                   reduction, first);
  }
}

void direct_alltoall(Net& net, ConstBuffer in, const Layout& sent, Buffer out, const Layout& received, size_t most) {
  if (net.devices()) return pipelined::alltoall(net, in, sent, out, received, most);
  BounceBuffers buffers(net, in.dtype, out.bytes());
  const size_t rank = size_t(net.rank()), slot = std::min(buffers.slot(), most);
  for (size_t b = 0; b < blocks_of(most, slot); ++b) {
    buffers.allocate(slot * sent.size());
    for (size_t peer = 0; peer < sent.size(); ++peer)
      if (peer != rank) buffers.put(peer * slot, in[segment_of(sent[peer], b, slot)]);
    buffers.barrier();
    for (size_t peer = 0; peer < sent.size(); ++peer) {
      const Buffer to = out[segment_of(received[peer], b, slot)];
      peer == rank ? buffers.keep(to, in[segment_of(sent[peer], b, slot)]) : buffers.get(to, int(peer), rank * slot);
    }
  }
}

}  // namespace pycoll::algo

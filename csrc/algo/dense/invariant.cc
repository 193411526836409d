// Sums in the order of one tree (docs/sums.md): that of n ranks is the sum of the first 2^k < n, plus that of the rest.
// Each node is rounded to the element type, and an average divides the root before that.
//
// Over messages, recursive halving follows this tree if the ranks form blocks of falling powers of two, and each block
// adds the sum of those behind it: the "binary blocks" of Rabenseifner 2004. It has the cost of halving.cc, but blocks
// exchange their windows in place of whole arrays. Reduce and reduce-scatter end with one round to the owners.
#include <array>
#include <bit>

#include "algo/local.h"
#include "algo/registry.h"
#include "algo/transfers.h"

namespace pycoll::algo {
namespace {

constexpr size_t kCachedSum = 8 << 10;    // bytes of a subtree's sum, which stay in the first-level cache
constexpr size_t kTreeSegment = 4 << 20;  // It bounds the scratch memory, and lets blocks work at the same time.

// out = the sum of the inputs from byte `at` on. There are at least two.
void sum_subtree(Buffer out, std::span<const std::byte* const> inputs, size_t at, ReduceOp op, int divisor) {
  alignas(64) std::byte left[kCachedSum], right[kCachedSum];
  const auto sum_of = [&](std::span<const std::byte* const> some, std::byte* memory) -> const std::byte* {
    if (some.size() == 1) return some[0] + at;
    sum_subtree({memory, out.count, out.dtype}, some, at, op, 1);
    return memory;
  };
  const size_t first = std::bit_floor(inputs.size() - 1);
  const std::byte* const rest = sum_of(inputs.subspan(first), right);
  if (first == 2 && !is_half(out.dtype))  // The kernel adds from left to right, but rounds 16-bit floats only once.
    return kernels::reduce_all(out, std::array{inputs[0] + at, inputs[1] + at, rest}, op, divisor);
  kernels::reduce_all(out, std::array{sum_of(inputs.first(first), left), rest}, op, divisor);
}

struct BinaryBlock {
  int first, size;

  // What corner `corner` has of so many elements once it has halved them for each bit below `end`.
  static Range window(size_t count, int corner, int end) {
    Range range{0, count};
    for (int bit = 1; bit < end; bit *= 2) {
      const Range half = Partition{range.count, 2}[(corner & bit) != 0];
      range = {range.begin + half.begin, half.count};
    }
    return range;
  }
  Holdings windows(size_t count) const {
    Holdings all;
    for (int corner = 0; corner < size; ++corner) all.push_back({first + corner, window(count, corner, size)});
    return all;
  }
};

class TreeSum {
 public:
  explicit TreeSum(const Operands& o) : o_(o), net_(o.net), transfers_(o.net) {
    for (own_ = block_at(0); net_.rank() >= own_.first + own_.size; own_ = block_at(own_.first + own_.size))
      before_ = own_;
    behind_ = block_at(own_.first + own_.size);
    corner_ = net_.rank() - own_.first;
  }

  // Leaves the whole sum in the first block's windows of `sums`, which may be `in`.
  void reduce(ConstBuffer in, Buffer sums) {
    const Buffer landed = borrow(o_.scratch, (in.count + 1) / 2, in.dtype);
    const auto add = [&](Range range, ConstBuffer own, bool is_left, bool is_root) {
      const std::byte *const mine = own[range].data, *const other = landed.data;
      if (range.count)
        kernels::reduce_all(sums[range], std::array{is_left ? mine : other, is_left ? other : mine}, o_.reduction.op,
                            is_root ? o_.reduction.divisor : 1);
    };
    ConstBuffer sum = in;
    for (int bit = 1; bit < own_.size; bit *= 2, sum = sums) {
      const Range kept = window(in.count, corner_, 2 * bit);
      exchange(bit, sum[window(in.count, corner_ ^ bit, 2 * bit)], landed[{0, kept.count}]);
      add(kept, sum, !(corner_ & bit), 2 * bit == net_.size());
    }
    const Range own = window(in.count, corner_, own_.size);
    if (behind_.size) {
      transfers_.receive(landed[{0, own.count}], own, behind_.windows(in.count));
      transfers_.wait();
      add(own, sum, true, own_.first == 0);
    }
    transfers_.send(sum[own], own, before_.windows(in.count));
    transfers_.wait();
  }

  void allgather(Buffer sums) {
    const Range own = window(sums.count, corner_, own_.size);
    transfers_.receive(sums[own], own, before_.windows(sums.count));
    transfers_.wait();
    transfers_.send(sums[own], own, behind_.windows(sums.count));
    for (int bit = own_.size / 2; bit > 0; bit /= 2)
      exchange(bit, sums[window(sums.count, corner_, 2 * bit)], sums[window(sums.count, corner_ ^ bit, 2 * bit)]);
    transfers_.wait();
  }

  void deliver(ConstBuffer sums, Buffer out, const Holdings& owners) {
    const Holdings windows = block_at(0).windows(sums.count);
    transfers_.move(sums[range_in(windows, net_.rank())], windows, out, owners);
  }

 private:
  static Range window(size_t count, int corner, int end) { return BinaryBlock::window(count, corner, end); }
  BinaryBlock block_at(int first) const { return {first, int(std::bit_floor(unsigned(net_.size() - first)))}; }
  void exchange(int bit, ConstBuffer given, Buffer taken) {
    const int partner = own_.first + (corner_ ^ bit);
    net_.exchange(partner, given.span(), partner, taken.span());
  }

  const Operands& o_;
  Net& net_;
  Transfers transfers_;
  BinaryBlock before_{0, 0}, own_, behind_;  // Those that do not exist have the size 0.
  int corner_;
};

}  // namespace

void reduce_by_tree(Buffer out, std::span<const std::byte* const> inputs, Reduction reduction) {
  const size_t block = kCachedSum / size_of(out.dtype);
  for (size_t first = 0; first < out.count; first += block)
    sum_subtree(out[{first, std::min(block, out.count - first)}], inputs, first * size_of(out.dtype), reduction.op,
                reduction.divisor);
}

void halving_by_tree(Kind kind, const Operands& o) {
  TreeSum tree(o);
  // A segment of a reduce-scatter would have few owners, whose links would be the only busy ones.
  const size_t parts =
      kind == Kind::reduce_scatter ? o.in.count > 0 : segments_of(o.in.count, o.in.dtype, kTreeSegment);
  for (size_t s = 0; s < parts; ++s) {
    const Range segment = Partition{o.in.count, parts}[s];
    const Buffer sums = kind == Kind::allreduce ? o.out[segment] : borrow(*o.wide, segment.count, o.in.dtype);
    tree.reduce(o.in[segment], sums);
    if (kind == Kind::allreduce) {
      tree.allgather(sums);
    } else if (kind == Kind::reduce) {
      tree.deliver(sums, o.net.rank() == o.root ? o.out[segment] : Buffer{}, {{o.root, {0, segment.count}}});
    } else {
      Holdings owners;
      for (const Range& chunk : o.layout) owners.push_back({int(owners.size()), chunk});
      tree.deliver(sums, o.out, owners);
    }
  }
}

}  // namespace pycoll::algo

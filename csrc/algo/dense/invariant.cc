// Sums in the order of one tree (docs/reference/algorithms.md): that of n ranks is the sum of the first 2^k < n, plus
// that of the rest. Each node is rounded to the element type, and an average divides the root before that.
//
// Over messages the ranks follow pattern/binary_blocks.h, with the bytes of halving.cc. An allreduce then takes the
// same steps backwards, and the others end with one round to the owners. Segments follow each other in a pipeline.
#include <array>
#include <bit>

#include "algo/local.h"
#include "algo/registry.h"
#include "algo/select.h"
#include "algo/transfers.h"
#include "pattern/binary_blocks.h"

namespace pycoll::algo {
namespace {

using pattern::BinaryBlock;
using Step = pattern::BinaryBlocks::Step;

constexpr size_t kCachedSum = 8 << 10;  // bytes of a subtree's sum, which stay in the first-level cache
// The largest messages have half of a segment. Longer bursts overflow a switch's queue, and shorter messages cost more
// processor time. Among many ranks, a segment grows so that the smallest messages are still worth sending.
constexpr size_t kTreeSegment = 240 << 10, kLeastWindow = 16 << 10, kLongestTreeSegment = 4 << 20;

// Writes the sum of two or more inputs, from byte `at` on, to `out`.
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

Holdings windows_of(BinaryBlock block, size_t count) {
  Holdings all;
  for (int rank = block.first; block.has(rank); ++rank) all.push_back({rank, block.window(count, rank)});
  return all;
}

class TreeSum {
 public:
  TreeSum(Kind kind, const Operands& o)
      : o_(o),
        kind_(kind),
        rank_(o.net.rank()),
        tree_(rank_, o.net.size(), kind == Kind::reduce ? o.root : -1),
        rounds_(size_t(kind == Kind::allreduce ? 2 * tree_.rounds : tree_.rounds + 1)),
        segments_{o.in.count, segment_count()},
        longest_(segments_[0].count),
        transfers_{Transfers(o.net), Transfers(o.net)} {
    for (const Step& step : tree_.steps) landings_.push_back(landings_.back() + kept(step, longest_).count);
    landed_ = borrow(o.scratch, landings_.back() * std::min(segments_.parts, kLag), o.in.dtype);
    if (kind != Kind::allreduce)
      sums_ = borrow(*o.wide, longest_ * std::min(segments_.parts, kLag * rounds_), o.in.dtype);
  }

  // In tick t, segment t - kLag r takes round r. Both ends of a connection post in that order.
  void run() {
    for (size_t tick = 0; tick < segments_.parts + kLag * rounds_; ++tick) {
      const auto in_round = [&](int round, const auto& work) {
        if (const size_t segment = tick - kLag * size_t(round); segment < segments_.parts) work(segment);
      };
      Transfers& transfers = transfers_[tick % kLag];
      transfers.wait();
      for (size_t i = 0; i < tree_.steps.size(); ++i)
        in_round(tree_.steps[i].round + 1, [&](size_t segment) { add(i, segment); });
      for (size_t i = 0; i < tree_.steps.size(); ++i)
        in_round(tree_.steps[i].round, [&](size_t segment) { ascend(i, segment, transfers); });
      if (kind_ != Kind::allreduce) in_round(tree_.rounds, [&](size_t segment) { deliver(segment, transfers); });
      for (size_t i = tree_.steps.size(); kind_ == Kind::allreduce && i-- > 0;)
        in_round(int(rounds_) - 1 - tree_.steps[i].round, [&](size_t segment) { descend(i, segment, transfers); });
    }
  }

 private:
  size_t segment_count() const {
    // A segment of a reduce-scatter would have few owners, whose links would be the only busy ones.
    if (kind_ == Kind::reduce_scatter) return 1;
    const size_t wanted =
        std::max({kTreeSegment, kLeastWindow * size_t(o_.net.size()), bytes_sent_in(16 * o_.net.round_trip())});
    return segments_of(o_.in.count, o_.in.dtype,
                       o_.in.device.is_host() ? std::min(wanted, kLongestTreeSegment) : kLongestTreeSegment);
  }

  // Return the elements that a step adds, and those that it sends.
  Range kept(const Step& step, size_t count) const {
    return step.kind == Step::Kind::give ? Range{0, 0} : step.own.window(count, rank_);
  }
  Range given(const Step& step, size_t count) const {
    if (step.kind == Step::Kind::take) return {0, 0};
    return step.own.window(count, step.kind == Step::Kind::halve ? step.other.first : rank_);
  }
  Buffer sums(size_t segment) const {
    const Range range = segments_[segment];
    return kind_ == Kind::allreduce ? o_.out[range] : sums_[{segment % (kLag * rounds_) * longest_, range.count}];
  }
  ConstBuffer sums_before(size_t step, size_t segment) const {
    return step ? ConstBuffer(sums(segment)) : o_.in[segments_[segment]];
  }
  Buffer landing(size_t step, size_t segment, Range range) const {
    return landed_[{segment % kLag * landings_.back() + landings_[step], range.count}];
  }

  void ascend(size_t i, size_t segment, Transfers& transfers) const {
    const Step& step = tree_.steps[i];
    const ConstBuffer own = sums_before(i, segment);
    const Holdings others = windows_of(step.other, own.count);
    const Range in = kept(step, own.count), out = given(step, own.count);
    transfers.receive(landing(i, segment, in), in, others);
    transfers.send(own[out], out, others);
  }

  void add(size_t i, size_t segment) const {
    const Step& step = tree_.steps[i];
    const Range range = kept(step, segments_[segment].count);
    if (!range.count) return;
    std::array<const std::byte*, 2> sources{sums_before(i, segment)[range].data, landing(i, segment, range).data};
    if (step.other.first < rank_) std::swap(sources[0], sources[1]);
    const int divisor = step.round + 1 == tree_.rounds ? o_.reduction.divisor : 1;
    kernels::reduce_all(sums(segment)[range], sources, o_.reduction.op, divisor);
  }

  void descend(size_t i, size_t segment, Transfers& transfers) const {
    const Step& step = tree_.steps[i];
    const Buffer all = sums(segment);
    const Holdings others = windows_of(step.other, all.count);
    const Range in = given(step, all.count), out = kept(step, all.count);
    transfers.receive(all[in], in, others);
    transfers.send(all[out], out, others);
  }

  void deliver(size_t segment, Transfers& transfers) const {
    const ConstBuffer all = sums(segment);
    const Holdings windows = windows_of(tree_.last, all.count);
    Holdings owners;
    if (kind_ == Kind::reduce)
      owners.push_back({o_.root, {0, all.count}});
    else
      for (const Range& chunk : o_.layout) owners.push_back({int(owners.size()), chunk});
    const Buffer out = kind_ == Kind::reduce && rank_ == o_.root ? o_.out[segments_[segment]] : o_.out;
    transfers.post(all[range_in(windows, rank_)], windows, out, owners);
  }

  const Operands& o_;
  const Kind kind_;
  const int rank_;
  const pattern::BinaryBlocks tree_;
  const size_t rounds_;
  const Partition segments_;
  const size_t longest_;
  std::array<Transfers, kLag> transfers_;
  std::vector<size_t> landings_{0};  // where each step receives in a slot of `landed_`, and then a slot's length
  Buffer landed_, sums_;
};

}  // namespace

void reduce_by_tree(Buffer out, std::span<const std::byte* const> inputs, Reduction reduction) {
  const size_t block = kCachedSum / size_of(out.dtype);
  for (size_t first = 0; first < out.count; first += block)
    sum_subtree(out[{first, std::min(block, out.count - first)}], inputs, first * size_of(out.dtype), reduction.op,
                reduction.divisor);
}

void halving_by_tree(Kind kind, const Operands& o) {
  if (o.in.count) TreeSum(kind, o).run();
}

}  // namespace pycoll::algo

// Recursive halving for any number of ranks that sums by one tree: that of n ranks is the sum of the first 2^k < n,
// plus that of the rest. The ranks form blocks of powers of two, each of which halves its own subtree, and the nodes
// above pass windows from block to block. These are the "binary blocks" of Rabenseifner 2004.
#pragma once
#include <algorithm>
#include <bit>
#include <vector>

#include "core/partition.h"

namespace pycoll::pattern {

// Returns one half of a window. The lower corner of a hypercube keeps the first half, which is the larger one.
constexpr Range half_of(Range window, bool is_upper) {
  const Range part = Partition{window.count, 2}[is_upper];
  return {window.begin + part.begin, part.count};
}

struct BinaryBlock {
  int first, size;

  constexpr bool has(int rank) const { return rank >= first && rank < first + size; }
  // Returns the range of `count` elements that a rank holds once the block has halved them.
  constexpr Range window(size_t count, int rank) const {
    Range range{0, count};
    for (int bit = 1; bit < size; bit *= 2) range = half_of(range, (rank - first) & bit);
    return range;
  }
};

// One rank's steps towards the sum, which ends in the windows of `last`.
//
// A root that is to receive the sum adds nothing, since its link has the whole array to carry anyway. Its subtrees are
// divided down to itself, and each is added by its sibling. No rank of 2^k then receives more than one array.
class BinaryBlocks {
 public:
  struct Step {
    enum class Kind { halve, take, give } kind;
    int round;
    // To halve, a rank swaps with `other.first` inside the subtree `own`. Otherwise one block gives its sum to another.
    BinaryBlock own, other;
  };

  // `root` is -1 if there is none.
  BinaryBlocks(int rank, int size, int root) : rank_(rank), root_(root) {
    const Sum all = sum({0, size});
    last = all.block, rounds = all.rounds;
  }

  std::vector<Step> steps;
  BinaryBlock last;
  int rounds;

 private:
  struct Sum {
    BinaryBlock block;
    int rounds;
  };
  Sum sum(BinaryBlock ranks) {
    if (ranks.size == 1 || (std::has_single_bit(unsigned(ranks.size)) && !ranks.has(root_))) return halve(ranks);
    const int half = int(std::bit_floor(unsigned(ranks.size - 1)));
    const BinaryBlock left{ranks.first, half};
    Sum taker = sum(left), giver = sum({ranks.first + half, ranks.size - half});
    if (left.has(root_)) std::swap(taker, giver);
    const int round = std::max(taker.rounds, giver.rounds);
    if (taker.block.has(rank_)) steps.push_back({Step::Kind::take, round, taker.block, giver.block});
    if (giver.block.has(rank_)) steps.push_back({Step::Kind::give, round, giver.block, taker.block});
    return {taker.block, round + 1};
  }
  Sum halve(BinaryBlock block) {
    const int rounds = std::countr_zero(unsigned(block.size)), corner = rank_ - block.first;
    for (int round = 0, bit = 1; block.has(rank_) && round < rounds; ++round, bit *= 2)
      steps.push_back(
          {Step::Kind::halve, round, {block.first + (corner & -2 * bit), 2 * bit}, {block.first + (corner ^ bit), 1}});
    return {block, rounds};
  }

  int rank_, root_;
};

}  // namespace pycoll::pattern

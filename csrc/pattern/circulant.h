// Circulant graph whose skips halve: ceil(log2 P) rounds for any number of ranks P. Träff 2024, arXiv:2410.14234.
#pragma once
#include <bit>

#include "pattern/many_ranks.h"

namespace pycoll::pattern {

struct Circulant {
  int rank, size;

  constexpr int rounds() const { return int(std::bit_width(unsigned(size - 1))); }
  // From size in round 0 down to 1 at rounds(): ceil(size / 2^round), of many ranks rounded up to a power of two.
  constexpr int skip(int round) const {
    if (are_many(size) && round > 0) return int(1u << (rounds() - round));
    return int((unsigned(size - 1) >> round) + 1);
  }
  // The partners in `round`: above() in a reduce-scatter gets blocks [skip(round + 1), skip(round)) of this rank,
  // counted from its own chunk upwards around the ring, as below() sends this rank its own blocks [0, blocks(round)).
  constexpr int above(int round) const { return (rank + skip(round + 1)) % size; }
  constexpr int below(int round) const { return (rank + size - skip(round + 1)) % size; }
  constexpr int blocks(int round) const { return skip(round) - skip(round + 1); }
};

}  // namespace pycoll::pattern

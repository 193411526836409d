// Circulant graph whose skips halve: ceil(log2 P) rounds for any number of ranks P. Träff 2024, arXiv:2410.14234.
#pragma once
#include <bit>

#include "pattern/many_ranks.h"

namespace pycoll::pattern {

struct Circulant {
  int rank, size;

  constexpr int rounds() const { return int(std::bit_width(unsigned(size - 1))); }
  // Returns ceil(size / 2^round), which falls from `size` in round 0 to 1 at rounds(). With many ranks it is rounded up
  // to a power of two.
  constexpr int skip(int round) const {
    if (are_many(size) && round > 0) return int(1u << (rounds() - round));
    return int((unsigned(size - 1) >> round) + 1);
  }
  // Return the partners in `round`. In a reduce-scatter, above() gets this rank's blocks [skip(round + 1),
  // skip(round)), counted from its own chunk upwards around the ring, and below() sends this rank's blocks [0,
  // blocks(round)).
  constexpr int above(int round) const { return (rank + skip(round + 1)) % size; }
  constexpr int below(int round) const { return (rank + size - skip(round + 1)) % size; }
  constexpr int blocks(int round) const { return skip(round) - skip(round + 1); }
};

}  // namespace pycoll::pattern

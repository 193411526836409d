// Dissemination: in round t a rank knows what min(2^t, P) ranks knew at the start. Hensgen, Finkel and Manber 1988;
// Bruck et al. 1997, "Efficient algorithms for all-to-all communications", for the allgather.
#pragma once
#include <algorithm>
#include <bit>

namespace pycoll::pattern {

struct Dissemination {
  int rank, size;

  constexpr int rounds() const { return int(std::bit_width(unsigned(size - 1))); }
  constexpr int distance(int round) const { return int(1u << round); }
  constexpr int above(int round) const { return (rank + distance(round)) % size; }
  constexpr int below(int round) const { return (rank + size - distance(round)) % size; }
  // Returns the blocks that an allgather forwards in `round`: all that it holds, or in the last round those that are
  // missing.
  constexpr int blocks(int round) const { return std::min(distance(round), size - distance(round)); }
};

}  // namespace pycoll::pattern

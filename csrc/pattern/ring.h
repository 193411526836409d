// Ring: every rank sends to the next one and receives from the one before.
#pragma once

namespace pycoll::pattern {

struct Ring {
  int rank, size;

  constexpr int next() const { return (rank + 1) % size; }
  constexpr int prev() const { return (rank + size - 1) % size; }
  // Returns the rounds of one pass. A reduce-scatter is rounds [0, size - 1), an allgather rounds [size - 1, 2 size -
  // 2).
  constexpr int rounds() const { return size - 1; }
  // Returns the chunk that is sent in `round`. The one received is chunk(round + 1), and is sent next. chunk(rounds())
  // is this rank's own.
  constexpr int chunk(int round) const { return (rank + 2 * size - 1 - round % size) % size; }
};

}  // namespace pycoll::pattern

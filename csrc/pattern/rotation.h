// A rotation: in turn `distance`, every rank sends to the one that far above it and receives from the one that far
// below. So no rank receives from all others at once.
#pragma once

namespace pycoll::pattern {

struct Rotation {
  int rank, size;

  constexpr int to(int distance) const { return (rank + distance) % size; }
  constexpr int from(int distance) const { return (rank + size - distance) % size; }
  // Returns the distance, from 1 to size - 1, at which this rank receives from `peer`: from(distance(peer)) == peer.
  constexpr int distance(int peer) const { return (rank + size - peer) % size; }
};

}  // namespace pycoll::pattern

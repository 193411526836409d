// Which ranks of a link are neighbours: they stay connected, exchange heartbeats and relay gossip.
#pragma once
#include <algorithm>
#include <bit>
#include <cstdlib>
#include <vector>

#include "pattern/many_ranks.h"

namespace pycoll::liveness {

// Returns the neighbours that `self` gains when the ranks from `first_new` on join. `present` has all ranks, ascending.
//
// Few ranks form a full mesh. Many have neighbours at distances 1, 2, 4 and so on. These wrap around only at the start,
// because otherwise rank 0 would gain a neighbour with every join.
inline std::vector<int> new_neighbours(int self, const std::vector<int>& present, int first_new,
                                       int few = pattern::kFewRanks) {
  const int size = int(present.size()), own = int(std::ranges::lower_bound(present, self) - present.begin());
  std::vector<int> neighbours;
  for (int place = 0; place < size; ++place) {
    const int rank = present[size_t(place)], distance = std::abs(place - own);
    if (rank == self || std::max(rank, self) < first_new) continue;
    if (size <= few || std::has_single_bit(unsigned(distance)) ||
        (first_new == 0 && std::has_single_bit(unsigned(size - distance))))
      neighbours.push_back(rank);
  }
  return neighbours;
}

}  // namespace pycoll::liveness

// Dissemination: the fewest rounds for any number of ranks; for barriers and for a few bytes a rank.
//
// Cost of P ranks:
//   barrier    ceil(log2 P) rounds   0 bytes
//   allgather  ceil(log2 P) rounds   (P-1) `bytes` bytes sent a rank
#include <cstring>

#include "algo/collectives.h"
#include "algo/local.h"
#include "pattern/dissemination.h"

namespace pycoll::algo {

void dissemination_barrier(Net& net) {
  const pattern::Dissemination graph{net.rank(), net.size()};
  // Before round t, this rank knows that it and the 2^t - 1 ranks below it have entered the barrier.
  for (int round = 0; round < graph.rounds(); ++round) net.exchange(graph.above(round), {}, graph.below(round), {});
}

void dissemination_allgather(Net& net, Bytes x, size_t bytes, Scratch& scratch) {
  const pattern::Dissemination graph{net.rank(), net.size()};
  if (graph.size == 1 || bytes == 0) return;
  const size_t before = size_t(graph.rank) * bytes, after = size_t(graph.size) * bytes - before;
  // The blocks are rotated so that this rank's own comes first.
  const Bytes rotated = scratch.get(before + after);
  std::memcpy(rotated.data(), x.data() + before, bytes);

  // Before round t, this rank holds blocks [0, 2^t).
  for (int round = 0; round < graph.rounds(); ++round) {
    const size_t held = size_t(graph.distance(round)) * bytes, moved = size_t(graph.blocks(round)) * bytes;
    net.exchange(graph.below(round), rotated.first(moved), graph.above(round), rotated.subspan(held, moved));
  }
  std::memcpy(x.data() + before, rotated.data(), after);
  if (before) std::memcpy(x.data(), rotated.data() + after, before);
}

}  // namespace pycoll::algo

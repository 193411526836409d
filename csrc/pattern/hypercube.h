// Hypercube on the largest power of two of the ranks; the ranks beyond it fold into a neighbour first and unfold last.
#pragma once
#include <algorithm>
#include <bit>

#include "pattern/many_ranks.h"

namespace pycoll::pattern {

struct Hypercube {
  // How the extra ranks fold into the hypercube. With `adjacent`, ranks 2i and 2i + 1 fold into one corner for i <
  // rest(), so that corners stand for contiguous ranks in rank order. With `distant`, rank core() + i folds into rank
  // i, so that the distances of all partners are powers of two.
  enum class Fold { adjacent, distant };
  int rank, size;
  Fold fold = Fold::adjacent;

  // Returns the hypercube whose fold needs the fewest connections.
  static constexpr Hypercube of(int rank, int size) {
    return {rank, size, are_many(size) ? Fold::distant : Fold::adjacent};
  }

  // Returns the number of ranks in the hypercube proper.
  constexpr int core() const { return int(std::bit_floor(unsigned(size))); }
  constexpr int rest() const { return size - core(); }
  constexpr int dimensions() const { return int(std::bit_width(unsigned(core()))) - 1; }

  constexpr bool is_distant() const { return fold == Fold::distant; }
  constexpr bool folds() const { return is_distant() ? rank % core() < rest() : rank < 2 * rest(); }
  // Whether this rank only hands its data to its fold partner, and gets the result back.
  constexpr bool is_extra() const { return folds() && fold_partner() < rank; }
  constexpr int fold_partner() const { return rank ^ (is_distant() ? core() : 1); }

  constexpr int corner() const { return is_distant() ? rank % core() : folds() ? rank / 2 : rank - rest(); }
  constexpr int rank_of(int corner) const { return is_distant() ? corner : corner + std::min(corner, rest()); }
  constexpr bool is_upper(int dimension) const { return corner() >> dimension & 1; }
  constexpr int neighbour(int dimension) const { return rank_of(corner() ^ int(1u << dimension)); }
};

}  // namespace pycoll::pattern

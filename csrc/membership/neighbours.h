// The ranks with which a rank gossips, and which it monitors, in the agreement of a large group.
#pragma once
#include "membership/losses.h"

namespace pycoll::elastic {

struct Neighbours {
  // Picks the ranks at distances 1, 2, 4 and so on. If the next rank is lost, the first live one after it is added, so
  // that the remaining ranks always form a ring.
  Neighbours(int rank, int size, const Losses& losses);

  Ranks above, below;  // Packets go to the first, and come from the second.
  Ranks ahead;         // After a run of lost ranks, as many more are probed, to find its end quickly.
  RankBits reported;   // the ranks that some rank suspects
};

}  // namespace pycoll::elastic

// With whom a rank gossips while many ranks agree, and whom it looks at.
#pragma once
#include "membership/losses.h"

namespace pycoll::elastic {

struct Neighbours {
  // Those at distances 1, 2, 4 and so on. Where the next one is lost, the first one behind it that is not counts too,
  // so that the ranks that are left always form a ring.
  Neighbours(int rank, int size, const Losses& losses);

  Ranks above, below;  // Packets go to the first, and come from the second.
  Ranks ahead;         // Behind a run of lost ranks as many more are looked at, so that a long run is soon known.
  RankBits reported;   // Somebody does not hear them.
};

}  // namespace pycoll::elastic

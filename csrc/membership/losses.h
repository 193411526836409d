// The dead and suspected ranks that a rank knows of. A death is final, and a silence can be taken back.
#pragma once
#include <cstdint>
#include <map>
#include <set>

#include "membership/rank_bits.h"

namespace pycoll::elastic {

using Ranks = std::set<int>;

// The peers that a rank suspects. Only that rank changes its report, and the higher version counts.
struct Report {
  uint32_t version = 0;
  RankBits silent;
  bool overdue = false;  // The rank's deadline has passed, and some of them have not arrived.
  bool operator==(const Report&) const = default;
};

struct Losses {
  Ranks dead;                     // ranks whose hosts have confirmed their end
  std::map<int, Report> reports;  // by live rank, for those that have ever suspected another

  // Adds what `other` knows, and returns true if anything was new.
  bool merge(const Losses& other);
  // Whether `rank` says that it does not hear `other`.
  bool misses(int rank, int other) const;
};

}  // namespace pycoll::elastic

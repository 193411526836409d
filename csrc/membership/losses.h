// What ranks know of who is lost. A death is final, and a silence can be taken back.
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
  bool overdue = false;  // this rank's deadline has passed, and some of them have not come
  bool operator==(const Report&) const = default;
};

struct Losses {
  Ranks dead;                     // their machines say that they have ended
  std::map<int, Report> reports;  // of the live ranks that have ever missed another

  // True if there was news.
  bool merge(const Losses& other);
  // True if `rank` says that it does not hear `other`.
  bool misses(int rank, int other) const;
};

}  // namespace pycoll::elastic

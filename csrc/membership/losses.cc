#include "membership/losses.h"

namespace pycoll::elastic {

bool Losses::merge(const Losses& other) {
  bool news = false;
  for (const int rank : other.dead) {
    news |= dead.insert(rank).second;
    reports.erase(rank);
  }
  for (const auto& [rank, report] : other.reports) {
    const auto known = reports.find(rank);
    if (dead.contains(rank) || (known != reports.end() && known->second.version >= report.version)) continue;
    reports[rank] = report;
    news = true;
  }
  return news;
}

bool Losses::misses(int rank, int other) const {
  const auto found = reports.find(rank);
  return found != reports.end() && found->second.silent.contains(other);
}

}  // namespace pycoll::elastic

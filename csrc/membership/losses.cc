#include "membership/losses.h"

#include <cstddef>
#include <map>

namespace pycoll::elastic {

bool Losses::merge(const Losses& other) {
  const size_t before = dead.size() + silent.size();
  dead.insert(other.dead.begin(), other.dead.end());
  silent.insert(other.silent.begin(), other.silent.end());
  return dead.size() + silent.size() > before;
}

Ranks Losses::survivors(const Weights& weights) const {
  Ranks left;
  for (int rank = 0; rank < int(weights.size()); ++rank)
    if (!dead.contains(rank)) left.insert(left.end(), rank);
  for (;;) {
    std::map<int, int64_t> complaints;  // of survivors about each other
    for (const auto& [one, other] : silent) {
      if (!left.contains(one) || !left.contains(other)) continue;
      complaints[one] += weights[size_t(other)];
      complaints[other] += weights[size_t(one)];
    }
    if (complaints.empty()) return left;
    auto worst = complaints.begin();
    for (auto each = complaints.begin(); each != complaints.end(); ++each)
      if (each->second >= worst->second) worst = each;
    left.erase(worst->first);
  }
}

}  // namespace pycoll::elastic

// What ranks know of who is lost. Whoever knows the same losses comes to the same survivors.
#pragma once
#include <algorithm>
#include <compare>
#include <cstdint>
#include <set>
#include <utility>
#include <vector>

namespace pycoll::elastic {

using Ranks = std::set<int>;
using Weights = std::vector<int64_t>;  // of each rank: its votes, at least 1

struct Losses {
  Ranks dead;                            // their machines say that they have ended
  std::set<std::pair<int, int>> silent;  // (lower, higher): one of the two does not hear the other

  void add_silence(int one, int other) { silent.emplace(std::min(one, other), std::max(one, other)); }
  // True if there was news.
  bool merge(const Losses& other);
  // Those who live and all hear each other: who is silent to most weight goes first, of several the highest.
  Ranks survivors(const Weights& weights) const;
};

}  // namespace pycoll::elastic

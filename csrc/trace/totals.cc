#include "trace/totals.h"

namespace pycoll::trace {

void Totals::select(uint64_t key) {
  auto found = all_.find(key);
  if (found == all_.end()) {
    const std::lock_guard lock(mutex_);
    found = all_.try_emplace(key).first;
  }
  key_ = key;
  sums_ = &found->second;
}

std::vector<Series> Totals::series() const {
  const TickScale scale;
  std::vector<Series> all;
  const std::lock_guard lock(mutex_);
  for (const auto& [key, sums] : all_) {
    Series series{std::bit_cast<Series::Key>(key), {}};
    for (size_t i = 0; i < sums.size(); ++i)
      series.sums[i] = i < Series::time ? sums[i].load() : scale.duration(sums[i]);
    all.push_back(series);
  }
  return all;
}

std::vector<int64_t> Totals::waited_for() const {
  const TickScale scale;
  std::vector<int64_t> all;
  for (const Sum& sum : waited_for_) all.push_back(scale.duration(sum));
  return all;
}

}  // namespace pycoll::trace

// Partitions the index range of a sparse array whose entries are spread over the ranks.
#pragma once
#include <algorithm>
#include <numeric>
#include <span>
#include <vector>

#include "algo/collectives.h"
#include "core/partition.h"
#include "kernels/balance_rule.h"

namespace pycoll::algo {

// Finds chunk boundaries such that each chunk has about the same number of entries, counted over all ranks.
class Balance {
 public:
  // `entries` is the approximate number of entries per rank, and must be the same on all ranks.
  Balance(Net& net, std::span<const uint32_t> index, size_t entries, size_t count, Scratch& scratch)
      : net_(net), index_(index), entries_(entries), count_(count), scratch_(scratch) {}

  Layout chunks(size_t parts) {
    cuts_.assign(parts - 1, {0, count_, 0});
    for (size_t bins = kernels::first_balance_bins(entries_); refine(bins); bins = kernels::kLaterBalanceBins) {
    }
    Layout chunks;
    const auto end_at = [&](size_t end) { chunks.push_back({total_of(chunks), end - total_of(chunks)}); };
    for (const Cut& cut : cuts_) end_at(cut.begin);
    end_at(count_);
    return chunks;
  }

 private:
  // The search interval of a boundary, which lies in [begin, end). `below` entries lie before `begin`.
  struct Cut {
    size_t begin, end;
    uint64_t below;
  };
  static Range bin(const Cut& cut, size_t b, size_t bins) {
    const Range range = Partition{cut.end - cut.begin, bins}[b];
    return {cut.begin + range.begin, range.count};
  }
  uint32_t own_entries_in(Range range) const {
    const auto from = std::lower_bound(index_.begin(), index_.end(), range.begin);
    return uint32_t(std::lower_bound(from, index_.end(), range.end()) - from);
  }

  // Narrows the interval of each cut with a histogram. Returns whether any cut needs another round.
  bool refine(size_t bins) {
    // At first all cuts are the same range.
    const bool first = cuts_.empty() || (cuts_[0].begin == 0 && cuts_[0].end == count_);
    std::vector<uint32_t> counts(first ? bins : bins * cuts_.size());
    for (size_t i = 0; i < counts.size(); ++i)
      counts[i] = own_entries_in(bin(first ? Cut{0, count_, 0} : cuts_[i / bins], i % bins, bins));
    const Buffer all{reinterpret_cast<std::byte*>(counts.data()), counts.size(), DType::u32};
    dense_allreduce(net_, Algo::automatic, all, all, {ReduceOp::sum}, scratch_);
    if (first) total_ = std::accumulate(counts.begin(), counts.end(), uint64_t(0));
    const size_t parts = cuts_.size() + 1;
    bool open = false;
    for (size_t c = 0; c < cuts_.size(); ++c) {
      Cut& cut = cuts_[c];
      const uint64_t wanted = total_ * (c + 1) / parts;
      const uint32_t* const own = counts.data() + (first ? 0 : c * bins);
      size_t b = 0;
      while (b + 1 < bins && cut.below + own[b] <= wanted) cut.below += own[b++];
      const Range range = bin(cut, b, bins);
      cut = {range.begin, range.end(), cut.below};
      open |= kernels::is_unbalanced(range.count, own[b], total_ / parts);
    }
    return open;
  }

  Net& net_;
  const std::span<const uint32_t> index_;
  const size_t entries_, count_;
  Scratch& scratch_;
  std::vector<Cut> cuts_;
  uint64_t total_ = 0;
};

}  // namespace pycoll::algo

// The barrier of many ranks: a combining tree (Yew, Tzeng and Lawrie, 1987). Ranks count themselves in at a leaf, and
// whoever completes a node sums up its children and goes on to the parent. So nobody waits on the way up, a rank reads
// at most kFanIn lines a level, and all wait for one word.
#pragma once
#include <algorithm>
#include <atomic>

#include "transport/shared_memory.h"

namespace pycoll::shm {

class CombiningTree {
 public:
  // The combined state of the ranks below a node.
  struct Summary {
    uint8_t can;  // the bits of Arrival::can that all have
    bool agreed;  // all show the same signature
  };

  static size_t bytes(int size) {
    size_t nodes = 1;
    for (int width = size; width > 1;) nodes += size_t(width = parents_of(width));
    return nodes * sizeof(Node);
  }
  // Opens the tree at `at`, which is zeroed, cache-line aligned and shared by all ranks.
  CombiningTree(std::byte* at, int rank, int size) : top_(reinterpret_cast<Node*>(at)), rank_(rank), size_(size) {}

  // Counts this rank in, once its Arrival is filled. Returns true on the last rank, which must release() the others.
  bool arrive(uint32_t barrier, Arrivals arrivals) {
    Node *level = top_ + 1, *below = nullptr;
    Summary summary{0xff, true};
    // The level below has `width` nodes of `span` ranks each, and this rank comes from the one at `index`.
    for (int width = size_, span = 1, index = rank_; width > 1; span *= kFanIn) {
      index /= kFanIn;
      const int first = index * kFanIn, end = std::min(first + kFanIn, width);
      if (level[index].count.fetch_add(1, std::memory_order_acq_rel) + 1 != barrier * uint32_t(end - first))
        return false;
      for (int child = first; child < end; ++child) {
        const Arrival& arrival = arrivals[child * span];
        const Summary part = below ? below[child].summary : Summary{arrival.can, true};
        summary.can &= part.can;
        summary.agreed &= part.agreed && arrival.signature == arrivals[rank_].signature;
      }
      level[index].summary = summary;
      below = level;
      level += width = parents_of(width);
    }
    top_->summary = summary;
    top_->last = rank_;
    return true;
  }
  void release(uint32_t barrier) { top_->count.store(barrier, std::memory_order_release); }
  bool is_released(uint32_t barrier) const { return top_->count.load(std::memory_order_acquire) == barrier; }

  // Returns the summary of all ranks. It is valid from the release until this rank arrives again.
  Summary summary() const { return top_->summary; }
  int last() const { return top_->last; }

 private:
  static constexpr int kFanIn = 16;
  static constexpr int parents_of(int width) { return (width + kFanIn - 1) / kFanIn; }

  // A node of the tree. It takes two cache lines, since processors fetch pairs.
  struct Node {
    alignas(64) std::atomic<uint32_t> count;  // arrivals of children over all barriers; at the top, barriers
    Summary summary;
    int last;
    alignas(64) std::byte unused[64];
  };

  Node* const top_;  // behind it the levels, from the leaves on
  const int rank_, size_;
};

}  // namespace pycoll::shm

// Two levels: the ranks of a node, and the ranks of equal place ("rail") on all nodes.
#pragma once
#include <algorithm>
#include <unordered_map>
#include <vector>

#include "core/partition.h"

namespace pycoll::pattern {

struct Hierarchy {
  std::vector<int> node_of;  // of each rank; any numbers

  // As many as the smallest node has ranks: a chunk of the data each, in the same place on every node.
  int rails() const {
    std::unordered_map<int, int> sizes;
    for (const int node : node_of) ++sizes[node];
    int fewest = int(node_of.size());
    for (const auto& [node, size] : sizes) fewest = std::min(fewest, size);
    return fewest;
  }
  // Rank `rail` of every node, in the order of first ranks.
  std::vector<int> across(int rail) const {
    struct Node {
      size_t place;
      int seen;
    };
    std::unordered_map<int, Node> nodes;
    std::vector<int> ranks;
    for (int rank = 0; rank < int(node_of.size()); ++rank) {
      Node& node = nodes.try_emplace(node_of[size_t(rank)], Node{nodes.size(), 0}).first->second;
      ranks.resize(nodes.size());
      if (node.seen++ == rail) ranks[node.place] = rank;
    }
    return ranks;
  }
};

// Chunks for the first `rails` ranks of a node of `size`; the others own nothing.
inline Layout rail_layout(size_t count, int size, int rails) {
  Layout layout(size_t(size), Range{count, 0});
  for (size_t rail = 0; rail < size_t(rails); ++rail) layout[rail] = Partition{count, size_t(rails)}[rail];
  return layout;
}

}  // namespace pycoll::pattern

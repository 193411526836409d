// Two levels: the ranks of a node, and the ranks with the same index on all nodes, which form a rail.
#pragma once
#include <algorithm>
#include <unordered_map>
#include <vector>

#include "core/partition.h"

namespace pycoll::pattern {

struct Hierarchy {
  std::vector<int> node_of;  // each rank's node, with any numbering

  // Returns the number of rails, which is the size of the smallest node. Each rail carries one chunk of the data.
  int rails() const {
    std::unordered_map<int, int> sizes;
    for (const int node : node_of) ++sizes[node];
    int fewest = int(node_of.size());
    for (const auto& [node, size] : sizes) fewest = std::min(fewest, size);
    return fewest;
  }
  // Returns rank number `rail` of every node, in the order of the nodes' first ranks.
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

// Rails for one chunk a rank, on nodes of any sizes. Rail i has the chunk of each node's i-th rank, if there is one, so
// the ranks of a smaller node serve several rails.
struct UnevenRails {
  const std::vector<std::vector<int>>& nodes;
  const Layout& layout;
  size_t place, size;  // this rank's index on its node, and the size of that node

  Range chunk(const std::vector<int>& node, size_t rail) const {
    return rail < node.size() ? layout[size_t(node[rail])] : Range{0, 0};
  }
  // Calls body(members, their chunks, whether this rank's chunk is among them) for the rails that this rank serves.
  void for_own_rails(auto&& body) const {
    size_t rails = 0;
    for (const auto& node : nodes) rails = std::max(rails, node.size());
    for (size_t rail = rails; rail-- > 0;) {
      if (rail % size != place) continue;
      std::vector<int> members;
      Layout chunks;
      for (const auto& node : nodes) members.push_back(node[rail % node.size()]), chunks.push_back(chunk(node, rail));
      body(members, chunks, rail == place);
    }
  }
  // Calls body(chunks) until all chunks have come up. Rank i of this node serves the rail of chunks[i].
  void for_all_chunks(auto&& body) const {
    for (const auto& node : nodes)
      for (size_t first = 0; first < node.size(); first += size) {
        Layout chunks;
        for (size_t i = 0; i < size; ++i) chunks.push_back(chunk(node, first + i));
        body(chunks);
      }
  }
};

// Returns one chunk for each of the first `rails` ranks of a node of `size`. The others own nothing.
inline Layout rail_layout(size_t count, int size, int rails) {
  Layout layout(size_t(size), Range{count, 0});
  for (size_t rail = 0; rail < size_t(rails); ++rail) layout[rail] = Partition{count, size_t(rails)}[rail];
  return layout;
}

}  // namespace pycoll::pattern

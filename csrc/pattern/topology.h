// Ranks on hosts, hosts in sites, and the tree of their leaders.
#pragma once
#include <algorithm>
#include <numeric>
#include <vector>

#include "core/partition.h"
#include "pattern/tree.h"

namespace pycoll::pattern {

// Ranks are sorted by site and node, so that each host and each site is a range of positions, whatever the placement.
struct Topology {
  std::vector<int> rank_at;
  std::vector<size_t> position_of;
  Layout hosts;  // ranges of positions; a node that lies in several sites counts as several hosts
  Layout sites;  // ranges of hosts; there is only one if no two hosts share a site

  // An empty `site_of` means one site.
  Topology(const std::vector<int>& node_of, const std::vector<int>& site_of)
      : rank_at(node_of.size()), position_of(node_of.size()) {
    const bool shares_sites = !site_of.empty() && size_t(std::ranges::max(site_of)) + 1 < site_of.size();
    const auto key = [&](int rank) {
      return std::pair(shares_sites ? site_of[size_t(rank)] : 0, node_of[size_t(rank)]);
    };
    std::iota(rank_at.begin(), rank_at.end(), 0);
    std::ranges::stable_sort(rank_at, {}, key);
    for (size_t at = 0; at < rank_at.size(); ++at) {
      position_of[size_t(rank_at[at])] = at;
      if (at == 0 || key(rank_at[at]).first != key(rank_at[at - 1]).first) sites.push_back({hosts.size(), 0});
      if (at == 0 || key(rank_at[at]) != key(rank_at[at - 1])) hosts.push_back({at, 0}), ++sites.back().count;
      ++hosts.back().count;
    }
    if (sites.size() == hosts.size()) sites = {{0, hosts.size()}};
  }

  bool has_sites() const { return sites.size() > 1; }
  bool has_levels() const { return has_sites() || (hosts.size() > 1 && hosts.size() < rank_at.size()); }
  size_t host_of(int rank) const { return range_at(hosts, position_of[size_t(rank)]); }
  size_t smallest_host() const { return std::ranges::min(hosts, {}, &Range::count).count; }
  std::vector<int> ranks_at(Range positions) const {
    return {rank_at.begin() + ptrdiff_t(positions.begin), rank_at.begin() + ptrdiff_t(positions.end())};
  }
  // Returns the ranks' chunks in the order of their positions.
  Layout sorted(const Layout& by_rank) const {
    Layout chunks;
    chunks.reserve(rank_at.size());
    for (const int rank : rank_at) chunks.push_back({total_of(chunks), by_rank[size_t(rank)].count});
    return chunks;
  }
};

// One rank's part of the tree in which ranks report to their host's first rank, and those to their site's.
// A subtree is a range of positions, whose first one is its leader.
struct LeaderTree {
  static constexpr size_t kFanIn = 8;  // Larger sites get further levels, which bounds a leader's connections.

  int parent = none;
  Range own;
  Layout children;
  Layout tops;  // These subtrees have no parent: the sites, or else the hosts.

  LeaderTree(const Topology& topology, int rank) : own{topology.position_of[size_t(rank)], 1} {
    const Layout& hosts = topology.hosts;
    for (const Range site : topology.sites) tops.push_back(joined(hosts, site));
    if (!topology.has_sites()) tops = hosts;
    const size_t host = topology.host_of(rank);
    if (own.begin != hosts[host].begin) {
      parent = topology.rank_at[hosts[host].begin];
      return;
    }
    for (size_t at = own.begin + 1; at < hosts[host].end(); ++at) children.push_back({at, 1});
    const Range site = topology.has_sites() ? topology.sites[range_at(topology.sites, host)] : Range{host, 1};
    for (size_t stride = 1; stride < site.count; stride *= kFanIn) {
      if (const size_t distance = (host - site.begin) % (stride * kFanIn)) {
        parent = topology.rank_at[hosts[host - distance].begin];
        break;
      }
      for (size_t child = host + stride; child < std::min(host + stride * kFanIn, site.end()); child += stride)
        children.push_back(joined(hosts, {child, std::min(stride, site.end() - child)}));
    }
    if (!children.empty()) own.count = children.back().end() - own.begin;
  }

  bool is_top() const { return parent == none; }
};

}  // namespace pycoll::pattern

#include "algo/lone_hosts.h"

#include <algorithm>
#include <numeric>

#include "algo/registry.h"
#include "pattern/many_ranks.h"

namespace pycoll::algo {
namespace {

// From this round trip on, distance alone divides sites (runtime/probes/site_search.py). A lone host's link may then be
// as fast as the others, which carry one more array for each host that owns nothing. So that is only risked for a few.
constexpr double kDividingRoundTrip = 0.016;
constexpr int kMostDistantSlowHosts = 2;

}  // namespace

int slow_hosts_of(const pattern::Topology& topology, LinkSpeed link) {
  if (!topology.has_sites() || pattern::are_many(int(topology.sites.size()))) return 0;
  const int lone = int(std::ranges::count(topology.sites, size_t(1), &Range::count));
  return link.round_trip < kDividingRoundTrip || lone <= kMostDistantSlowHosts ? lone : 0;
}

// With two members, each sends one array whichever of them owns it.
Owners owners_among(const pattern::Topology& topology, std::span<const int> members) {
  Owners owners;
  if (members.size() <= 2 || pattern::are_many(int(members.size()))) return owners;
  for (size_t i = 0; i < members.size(); ++i)
    if (topology.sites[range_at(topology.sites, topology.host_of(members[i]))].count > 1) owners.push_back(int(i));
  return owners.size() < members.size() ? owners : Owners();
}

Layout layout_for(const Owners& owners, const Layout& chunks, int members) {
  if (owners.empty()) return chunks;
  std::vector<size_t> counts(size_t(members), 0);
  for (size_t i = 0; i < owners.size(); ++i) counts[size_t(owners[i])] = chunks[i].count;
  return layout_of(counts);
}

// Each copy that it does not send costs one more latency.
bool forwarding_pays(size_t bytes, LinkSpeed link) {
  return double(bytes) / link.rate > link.round_trip / 2;
}

void multilevel_among(Kind kind, Net& net, const Owners& owners, Buffer x, const Layout& layout, Scratch& scratch) {
  std::vector<int> node_of(size_t(net.size()), 0), site_of = node_of;
  std::iota(node_of.begin(), node_of.end(), 0);
  for (int lone = 0; const int member : node_of)
    if (!std::ranges::binary_search(owners, member)) site_of[size_t(member)] = ++lone;
  const pattern::Topology topology(node_of, site_of);
  Scratch blocks = scratch.another();
  multilevel(kind, {.net = net,
                    .in = kind == Kind::allgather ? x[layout[size_t(net.rank())]] : x,
                    .out = x,
                    .reduction = {ReduceOp::sum},
                    .scratch = scratch,
                    .wide = &blocks,
                    .layout = layout,
                    .topology = &topology,
                    .has_slow_hosts = topology.has_sites()});
}

}  // namespace pycoll::algo

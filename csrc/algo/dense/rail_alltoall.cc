// All-to-all of short chunks between equally large hosts. A host's ranks first exchange chunks, so that each has all of
// those for the ranks in its own place on the other hosts. It then sends one message to each host, and not one to each
// rank, and all ranks have the same work.
#include "algo/local.h"
#include "algo/registry.h"
#include "algo/window.h"

namespace pycoll::algo {

void rail_alltoall(const Operands& o) {
  const pattern::Topology& topology = *o.topology;
  const size_t hosts = topology.hosts.size(), own = topology.host_of(o.net.rank()), each = topology.hosts[own].count;
  const size_t place = topology.position_of[size_t(o.net.rank())] - topology.hosts[own].begin;
  const size_t chunk = o.layout[0].count;
  const auto rank_at = [&](size_t host, size_t i) { return topology.rank_at[topology.hosts[host].begin + i]; };
  const auto chunks_of = [&](size_t host) {
    Layout chunks;
    for (size_t i = 0; i < each; ++i) chunks.push_back(o.layout[size_t(rank_at(host, i))]);
    return chunks;
  };
  const bool shares_memory = o.node && o.node->shared() && size_t(o.node->size()) == each;
  Net inside = shares_memory ? Net(*o.node, o.net.deadline()) : o.net.among(topology.ranks_at(topology.hosts[own]));
  const auto exchange_inside = [&](size_t host, Buffer out, const Layout& received) {
    if (!shares_memory) return pairwise_alltoall(inside, o.in, chunks_of(host), out, received);
    direct_alltoall(inside, o.in, chunks_of(host), out, received, chunk);
    o.node->account((each - 1) * chunk * size_of(out.dtype));
  };

  const Buffer memory = borrow(o.scratch, 2 * o.in.count, o.in.dtype);
  const auto message = [&](size_t index) { return memory[{index * each * chunk, each * chunk}]; };
  const Layout side_by_side = layout_of(Partition{each * chunk, each});
  Window window(o.net, hosts - 1);
  for (size_t distance = 1; distance < hosts; ++distance) {
    const size_t to = (own + distance) % hosts, from = (own + hosts - distance) % hosts;
    exchange_inside(to, message(to), side_by_side);
    window.exchange(rank_at(to, place), message(to), rank_at(from, place), message(hosts + from).span());
  }
  exchange_inside(own, o.out, chunks_of(own));
  window.finish_all();
  for (size_t host = 0; host < hosts; ++host)
    for (size_t i = 0; i < each && host != own; ++i)
      copy_into(o.out[o.received[size_t(rank_at(host, i))]], message(hosts + host)[side_by_side[i]]);
}

}  // namespace pycoll::algo

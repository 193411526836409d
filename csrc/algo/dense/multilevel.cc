// Allreduce, reduce-scatter, allgather, broadcast and reduce for any layout of hosts and sites. Karonis et al. 2000,
// "Exploiting hierarchy in parallel computer networks to optimize collective operation performance".
//
// The array passes through a pipeline in blocks, each of which has a part of every piece of pattern/multilevel.h. A
// host's ranks fill a block (host_buffer.h), its pieces travel to their homes as sums or from there as results, and
// the ranks empty it. Several ranks of each host, the rails, each carry a stripe of a long block.
//
// Of S bytes and N hosts or sites, a link carries 2S(N-1)/N each way in an allreduce, and at most S in the others.
// A slow host's (lone_hosts.h) carries S in an allreduce.
// Sums run in rank order inside a host, then along the route. 16-bit floats are rounded at each hop.
#include "pattern/multilevel.h"

#include <utility>

#include "algo/dense/float16_range.h"
#include "algo/host_buffer.h"
#include "algo/local.h"
#include "algo/lone_hosts.h"
#include "algo/select.h"

namespace pycoll::algo {
namespace {

using pattern::Spread;
using pattern::Topology;

// Bytes. Only the first and the last block leave the links idle, but each one costs barriers and messages.
constexpr size_t kLeastMessage = 16 << 10, kUsualMessage = 64 << 10, kLongestBlock = 2 << 20;
constexpr size_t kLeastStripe = 256 << 10;
// Blocks in flight. Long routes and long round trips need more to keep their links full, but too many overflow a slow
// link's queue.
constexpr size_t kFewBlocks = 4, kFarBlocks = 8, kManyBlocks = 14;
static_assert((kManyBlocks + 2) * kLongestBlock <= SharedMemory::kHostBufferBytes);

// Returns the size of a block. `hops` is the length of the longest route from a single root, or 0.
size_t block_bytes_for(const Topology& topology, size_t bytes, size_t hops, LinkSpeed link = {}) {
  // Only a few blocks are in flight, and short ones would not fill a long link.
  const size_t shortest = link.round_trip >= kHighRoundTrip ? kLeastMessage : link.least_segment();
  if (hops > 1) return std::clamp(bytes / (32 * (hops - 1)), shortest, kLongestBlock);
  // Each host gets a message of a block, and each rank of a host sums a part of it between two barriers.
  const size_t parts = std::max(topology.hosts.size(), largest_of(topology.hosts));
  const size_t least = topology.has_sites() ? kLeastMessage * topology.hosts.size() : kUsualMessage * parts;
  return std::min(std::max(bytes / (topology.has_sites() ? 16 : 8), least), kLongestBlock);
}

size_t rails_for(const Topology& topology, size_t block_bytes) {
  return std::clamp<size_t>(block_bytes / kLeastStripe, 1, topology.smallest_host());
}

// Whether slow hosts exchange their chunks of an allreduce directly with the owners, which is possible if only they lie
// outside one site. Their links carry no more for that, and a sum takes two steps instead of six.
bool takes_one_star(const Operands& o) {
  const auto is_shared = [](Range site) { return site.count > 1; };
  return o.has_slow_hosts && o.net.round_trip() >= kHighRoundTrip && !are_many(int(o.topology->hosts.size())) &&
         std::ranges::count_if(o.topology->sites, is_shared) == 1;
}

// Whether slow hosts own no chunk. With only two sites, each link carries the least that it can anyway.
bool spares_slow_hosts(const Operands& o) {
  return o.has_slow_hosts && (o.topology->sites.size() > 2 || takes_one_star(o));
}

// Returns each site's share of an allreduce. The shares are equal, except that a slow host has none.
Layout shares_of_sites(const Operands& o, size_t count) {
  const Layout& sites = o.topology->sites;
  Owners owners;
  for (size_t site = 0; site < sites.size(); ++site)
    if (sites[site].count > 1 || !spares_slow_hosts(o)) owners.push_back(int(site));
  return layout_for(owners, layout_of(Partition{count, owners.size()}), int(sites.size()));
}

// Returns the range of the sorted array that is at home on each host.
Layout shares_of(Kind kind, const Operands& o, const Layout& chunks, size_t count) {
  const Topology& topology = *o.topology;
  const Layout of_sites = shares_of_sites(o, count);
  Layout shares(topology.hosts.size(), Range{0, 0});
  for (size_t host = 0; host < shares.size() && !rooted(kind); ++host) {
    const size_t site = range_at(topology.sites, host);
    const Range hosts = topology.sites[site];
    shares[host] = kind == Kind::allreduce ? part_of(of_sites[site], host - hosts.begin, hosts.count)
                                           : joined(chunks, topology.hosts[host]);
  }
  if (rooted(kind)) shares[topology.host_of(o.root)].count = count;
  return shares;
}

pattern::Multilevel routes_of(Kind kind, const Operands& o, const Layout& chunks, ConstBuffer whole) {
  const Topology& topology = *o.topology;
  const Layout shares = shares_of(kind, o, chunks, whole.count);
  const size_t host = topology.host_of(o.net.rank());
  if (kind == Kind::allreduce && takes_one_star(o))
    return {{{0, shares.size()}}, host, shares, 1, {Spread::star}, {Spread::star}};
  const size_t members = topology.has_sites() ? topology.sites.size() : shares.size();
  const size_t largest_site = largest_of(topology.sites);
  const Spread in_few_steps{rooted(kind) ? Spread::two_trees : Spread::binomial};
  // All hosts of a site have their own connections, so a star would crowd the slow links even sooner.
  const double round_trip = topology.has_sites() ? 0 : o.net.round_trip();
  Spread top{Spread::chain};
  if (are_many(int(members)) || (rooted(kind) && members > 4 && !topology.has_sites())) {
    top = in_few_steps;
  } else if (spares_slow_hosts(o) && (kind == Kind::allreduce || kind == Kind::allgather)) {
    top = {Spread::star};  // In a chain, they would forward the others' pieces.
  } else if (!rooted(kind) && takes_star(whole.bytes(), int(members), round_trip)) {
    size_t largest = largest_of(shares);
    for (size_t site = 0; topology.has_sites() && site < members; ++site)
      largest = std::max(largest, joined(shares, topology.sites[site]).count);
    const bool is_even = largest * members <= whole.count + whole.count / 20;
    if (is_even && (kind == Kind::allreduce || !topology.has_sites())) top = {Spread::star};
  }
  // A site's hosts may be as far from each other as from the rest, if only their rates set them apart.
  const bool is_far = o.net.round_trip() >= kHighRoundTrip && !rooted(kind);
  const Spread in_small_site{is_far ? Spread::star : Spread::chain};
  const Spread inside = !topology.has_sites() ? top : are_many(int(largest_site)) ? in_few_steps : in_small_site;
  size_t parts = topology.has_sites() ? std::min<size_t>(largest_site, kFewRanks) : 1;
  // A root runs ahead of its chain. Several connections would share a link unevenly, and each block needs all of them.
  if (rooted(kind)) parts = top.shape == Spread::chain && inside.shape == Spread::chain ? 1 : 2;
  return {topology.sites, host, shares, parts, inside, top};
}

class BlockPipeline {
 public:
  BlockPipeline(Kind kind, const Operands& o, ConstBuffer whole)
      : kind_(kind),
        o_(o),
        topology_(*o.topology),
        host_(topology_.hosts[topology_.host_of(o.net.rank())]),
        rail_(topology_.position_of[size_t(o.net.rank())] - host_.begin),
        chunks_(kind == Kind::allreduce || rooted(kind) ? Layout() : topology_.sorted(o.layout)),
        routes_(routes_of(kind, o, chunks_, whole)),
        sum_steps_(reduces(kind) ? routes_.steps.size() : 0),
        steps_(routes_.steps.size() * (kind == Kind::allreduce ? 2 : 1)),
        // A GPU takes longer to start a short copy than to make it.
        block_bytes_(whole.device.is_host()
                         ? block_bytes_for(topology_, whole.bytes(), rooted(kind) ? steps_ : 0, o.net.speed())
                         : kLongestBlock * topology_.smallest_host()),
        blocks_(segments_of(whole.count, whole.dtype, block_bytes_)),
        rails_(rails_for(topology_, std::min(block_bytes_, whole.bytes()))),
        depth_(!whole.device.is_host()                                         ? kFewBlocks  // GPU blocks are longer.
               : rooted(kind)                                                  ? kManyBlocks
               : topology_.has_sites() || o.net.round_trip() >= kHighRoundTrip ? kFarBlocks
                                                                               : kFewBlocks),
        // The barrier that ends the next block shows that all ranks have emptied a slot, hence one more.
        slots_(std::min(blocks_, depth_ + 1)),
        buffer_(kind, o, {slots_.size(), rails_, longest_stripe({0, routes_.pieces.size()})}, whole.dtype) {
    size_t most = 0;
    for (size_t step = 0; step < sum_steps_ && rail_ < rails_; ++step) {
      size_t count = 0;
      for (const Hop& hop : routes_.steps[step].hops) count += hop.is_outgoing ? longest_stripe(hop.pieces) : 0;
      most = std::max(most, count);
    }
    const Buffer landings = borrow(o.scratch, slots_.size() * most, whole.dtype);
    for (size_t slot = 0; slot < slots_.size(); ++slot) slots_[slot].landing = landings[{slot * most, most}];
  }

  // All ranks take the blocks' steps in the order of one virtual clock, so every wait is for a message that its peer
  // posts earlier. Steps between sites last long on that clock, which keeps most blocks on the slow links.
  void run() {
    std::vector<size_t> starts{0};
    for (size_t step = 0; step < steps_; ++step)
      starts.push_back(starts.back() + (step_at(step).is_between_sites ? 4 * steps_ : 1));
    const auto time_of = [&](size_t block) { return block * starts.back() + depth_ * starts[slot_of(block).step]; };
    for (size_t oldest = 0; oldest < blocks_;) {
      size_t next = oldest;
      for (size_t block = oldest + 1; block < std::min(blocks_, oldest + depth_); ++block)
        if (time_of(block) < time_of(next)) next = block;
      Slot& slot = slot_of(next);
      slot.step == 0 ? fill(slot, next) : finish(slot, slot.step - 1);
      if (slot.step < steps_) {
        post(slot, slot.step++);
      } else {
        buffer_.distribute(slot.block);
        slot.step = 0;
        ++oldest;
      }
    }
  }

 private:
  using Hop = pattern::Multilevel::Hop;
  struct Slot {
    Block block;
    size_t step = 0;  // the next step
    Layout pieces;    // of this rank's stripe
    Buffer landing;   // for partial sums
    std::vector<Transport::Ticket> tickets;

    Buffer data_of(Range range) const { return block.own[joined(pieces, range)]; }
  };

  Slot& slot_of(size_t block) { return slots_[block % slots_.size()]; }
  const pattern::Multilevel::Step& step_at(size_t step) const {
    return routes_.steps[step < sum_steps_ ? sum_steps_ - 1 - step : step - sum_steps_];
  }
  int peer_of(const Hop& hop) const { return topology_.rank_at[topology_.hosts[hop.host].begin + rail_]; }
  size_t longest_stripe(Range pieces) const {
    return joined(routes_.pieces, pieces).count / (blocks_ * rails_) + pieces.count;
  }

  void fill(Slot& slot, size_t number) {
    Block& block = slot.block;
    block.extents.clear(), block.stripes.clear(), slot.pieces.clear();
    size_t at = 0;
    for (size_t rail = 0; rail < host_.count; ++rail) {
      for (size_t piece = 0; rail < rails_ && piece < routes_.pieces.size(); ++piece) {
        const Range part = part_of(routes_.pieces[piece], number * rails_ + rail, blocks_ * rails_);
        if (rail == rail_) slot.pieces.push_back({total_of(slot.pieces), part.count});
        if (part.count) add_extents(block, part, at, rail);
        at += part.count;
      }
      block.stripes.push_back({total_of(block.stripes), at - total_of(block.stripes)});
    }
    buffer_.place(block, number % slots_.size());
    reduces(kind_) ? buffer_.sum_inputs(block, {o_.reduction.op}) : buffer_.collect_inputs(block);
  }

  // Adds the extents that map a range of the sorted array to the caller's array.
  void add_extents(Block& block, Range sorted, size_t at, size_t rail) const {
    if (chunks_.empty()) return block.extents.push_back({sorted, at, o_.root, rail});
    for (size_t begin = sorted.begin, end; begin < sorted.end(); begin = end) {
      const size_t position = range_at(chunks_, begin);
      const int owner = topology_.rank_at[position];
      end = std::min(sorted.end(), chunks_[position].end());
      const size_t in_array = o_.layout[size_t(owner)].begin + begin - chunks_[position].begin;
      block.extents.push_back({{in_array, end - begin}, at + begin - sorted.begin, owner, rail});
    }
  }

  void post(Slot& slot, size_t step) {
    if (rail_ >= rails_) return;
    const bool sums = step < sum_steps_;
    size_t landed = 0;
    for (const bool sends : {false, true})
      for (const Hop& hop : step_at(step).hops) {
        Buffer data = slot.data_of(hop.pieces);
        if (!data.count || sends != (hop.is_outgoing != sums)) continue;
        if (sums && !sends) data = slot.landing[{std::exchange(landed, landed + data.count), data.count}];
        const int peer = peer_of(hop);
        slot.tickets.push_back(sends ? o_.net.post_send(peer, data) : o_.net.post_recv(peer, data.span()));
      }
  }

  // A site in the middle of a chain would fill its link's queue, and so delay TCP's acknowledgements for what it
  // receives. Confirming each block bounds that queue. On a long link, this would cost more than it saves.
  void confirm(size_t step) {
    if (!rooted(kind_) || topology_.sites.size() <= 2 || o_.net.round_trip() >= kHighRoundTrip) return;
    Net& net = o_.net;
    std::vector<Transport::Ticket> tickets;
    for (const Hop& hop : step_at(step).hops)
      tickets.push_back(hop.is_outgoing == reduces(kind_) ? net.post_send(peer_of(hop), {})
                                                          : net.post_recv(peer_of(hop), {}));
    for (const Transport::Ticket ticket : tickets) net.wait(ticket);
  }

  void finish(Slot& slot, size_t step) {
    for (const Transport::Ticket ticket : slot.tickets) o_.net.wait(ticket);
    slot.tickets.clear();
    if (rail_ < rails_ && step_at(step).is_between_sites && slot.block.data.device.is_host()) confirm(step);
    if (rail_ >= rails_ || step >= sum_steps_) return;
    size_t landed = 0;
    for (const Hop& hop : step_at(step).hops)
      if (const Buffer sum = slot.data_of(hop.pieces); hop.is_outgoing && sum.count)
        kernels::add_into(sum, slot.landing[{std::exchange(landed, landed + sum.count), sum.count}], o_.reduction.op);
    if (step + 1 == sum_steps_ && routes_.own.count) complete(slot.data_of(routes_.own), o_.reduction.divisor);
  }

  const Kind kind_;
  const Operands& o_;
  const Topology& topology_;
  const Range host_;
  const size_t rail_;    // This rank's place on its host. It is a rail if that is below rails_.
  const Layout chunks_;  // by position, for a reduce-scatter or an allgather
  const pattern::Multilevel routes_;
  const size_t sum_steps_, steps_, block_bytes_, blocks_, rails_, depth_;
  std::vector<Slot> slots_;
  HostBuffer buffer_;
};

}  // namespace

size_t multilevel_rails(const Topology& topology, size_t bytes) {
  return rails_for(topology, std::min(bytes, block_bytes_for(topology, bytes, 0)));
}

// Neighbours' GPUs exchange their chunks in one kernel. All others travel as messages.
void to_one_receiver(Kind kind, const Operands& o) {
  const Topology& topology = *o.topology;
  const size_t host = topology.host_of(o.net.rank());
  if (kind == Kind::alltoall && !o.uneven && o.in.device.is_host() && o.in.count &&
      suits_rail_alltoall(o.in.bytes(), o.net.size(), int(topology.hosts.size()), int(largest_of(topology.hosts))))
    return rail_alltoall(o);
  std::optional<Net> node = devices_of_host(o);
  if (!node || (rooted(kind) && topology.host_of(o.root) != host)) return find_algorithm(kind, Algo::pairwise)->run(o);
  Layout sent = o.layout, received = kind == Kind::alltoall ? o.received : o.layout;
  if (rooted(kind)) {
    Layout &own = kind == Kind::gather ? sent : received, &all = kind == Kind::gather ? received : sent;
    std::ranges::fill(own, Range{0, 0});
    if (o.net.rank() != o.root) all = own;
    own[size_t(o.root)].count = o.layout[size_t(o.net.rank())].count;
  }
  Layout sent_inside, received_inside;
  for (const int rank : topology.ranks_at(topology.hosts[host])) {
    sent_inside.push_back(std::exchange(sent[size_t(rank)], {0, 0}));
    received_inside.push_back(std::exchange(received[size_t(rank)], {0, 0}));
  }
  const ConstBuffer in = kind == Kind::scatter && o.net.rank() != o.root ? ConstBuffer(o.out) : o.in;
  node->devices()->begin(node->deadline());
  direct_alltoall(*node, in, sent_inside, o.out, received_inside, rooted(kind) ? largest_of(o.layout) : o.largest);
  pairwise_alltoall(o.net, in, sent, o.out, received);
}

void multilevel(Kind kind, const Operands& o) {
  const ConstBuffer whole = reduces(kind) ? o.in : ConstBuffer(o.out);
  if (whole.count == 0) return;
  const bool averages_float16 = reduces(kind) && whole.dtype == DType::f16 && o.reduction.divisor > 1;
  if (!averages_float16 || sums_fit_float16(o)) return BlockPipeline(kind, o, whole).run();
  // Scaling the terms down instead would round the small ones away.
  Scratch memory = o.scratch.another();
  const Buffer sums = borrow(memory, whole.count, DType::f32);
  kernels::convert_into(sums, whole);
  Operands wide = o;
  wide.in = sums, wide.out = kind == Kind::reduce_scatter ? sums[o.layout[size_t(o.net.rank())]] : sums;
  BlockPipeline(kind, wide, sums).run();
  if (kind != Kind::reduce || o.net.rank() == o.root) kernels::convert_into(o.out, wide.out);
}

}  // namespace pycoll::algo

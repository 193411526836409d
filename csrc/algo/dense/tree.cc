// Trees: allreduce, reduce and broadcast run in segments on a double binary tree, each tree for half of the array.
// Sanders, Speck and Träff 2009, "Two-tree algorithms for full bandwidth broadcast, reduction and scan".
//
// Cost of P ranks, S bytes, halves h_t of trees t = 0, 1 (Partition{count, 2}; all in tree 0 if S < 8 KiB, or if P = 2
// and there is a root), n_t = ceil(h_t / tree_segment()) segments, d = floor(log2 P), e = floor(log2(P-1)):
//   allreduce  max(2d + n_0 - 1, n_0 + n_1) rounds   for tree t, h_t to the parent and to each child
//   reduce     e + n_0 rounds; S / 256 KiB if P = 2  S by all but the root
//   broadcast  e + n_0 rounds; 1 if P = 2            for tree t, h_t to each child
// No rank sends more than 2S in an allreduce, S in a broadcast, if the halves are equal. The trees of an allreduce
// share some links, hence n_0 + n_1; waiting for them adds a round or two at P = 19, 35 to 39 and 51 of the first 64.
// On a GPU, segments have 256 KiB to 1 MiB. Over a fast MPI, they grow with the square root of S.
//
// An allreduce sums in rank order, as a tree; tree 1 begins with the last rank: P-1, 0, 1, ..., P-2. A reduce begins
// with the root and goes around the ring; in tree 1, after the root comes the rank before it, then the others.
#include <algorithm>
#include <bit>
#include <cmath>

#include "algo/collectives.h"
#include "algo/cost.h"
#include "algo/local.h"
#include "pattern/tree.h"

namespace pycoll::algo {
namespace {

using pattern::none;
using pattern::Place;

// Two ranks pass nothing on, so small segments would save no time and cost a system call each.
constexpr size_t kPairSegment = 256 << 10;
// Segments of each child in scratch: one being received, one being summed, and two being sent.
constexpr size_t kSlots = 4;
// A broadcast's leaf passes nothing on, so it waits for a segment this many rounds later. Otherwise each tree would
// hold up the other, and both would advance by one segment for each latency.
constexpr ptrdiff_t kLeafLag = 256;
// The root's two connections share a slow link unevenly, and the tree that is ahead cannot forward any faster. So below
// this rate its children confirm each segment, and it stays at most this many ahead. A long link would idle meanwhile.
constexpr double kConfirmedRate = 100e6;
constexpr ptrdiff_t kRootLead = 4;

// The part of the array that one tree carries, in segments.
struct Part {
  Range range;
  ptrdiff_t segments;
  Range operator[](ptrdiff_t s) const {
    const Range r = Partition{range.count, size_t(segments)}[size_t(s)];
    return {range.begin + r.begin, r.count};
  }
  size_t largest() const { return segments ? (*this)[0].count : 0; }
};
// Returns the segment size for a transport whose messages are expensive. It balances the number of segments against the
// rounds that fill the trees.
size_t balanced_segment(const Net& net, size_t bytes) {
  const Pipeline pipeline = net.pipeline();
  const double levels = std::bit_width(unsigned(net.size())) - 1;
  return std::min(size_t(std::sqrt(double(bytes) * double(pipeline.least) / (2 * levels))), pipeline.bytes);
}
Part part_of(const Net& net, Kind kind, ConstBuffer x, int tree) {
  const size_t count = x.count;
  const bool is_pair = rooted(kind) && net.size() == 2, halved = !is_pair && x.bytes() >= kMinBytesForTwoTrees;
  const Range range = halved ? Partition{count, 2}[size_t(tree)] : tree == 0 ? Range{0, count} : Range{count, 0};
  size_t segment = is_pair ? kPairSegment : tree_segment(kind, x.bytes(), net.size(), net.speed());
  if (!x.device.is_host())
    segment = std::max(kLeastDeviceSegment, std::min(x.bytes() / 16, net.pipeline().bytes));
  else if (net.pipeline().least > Pipeline{}.least)
    segment = std::max(segment, balanced_segment(net, x.bytes()));
  return {range, ptrdiff_t(segments_of(range.count, x.dtype, segment))};
}

// Sends or receives of segments 0, 1, ..., waited for in that order.
class Tickets {
 public:
  explicit Tickets(Net& net) : net_(net) {}
  void send(int to, TypedBytes out) { tickets_.push_back(net_.post_send(to, out)); }
  void receive(int from, Bytes in) { tickets_.push_back(net_.post_recv(from, in)); }
  void wait_through(ptrdiff_t s) {
    for (; ptrdiff_t(done_) <= s && done_ < tickets_.size(); ++done_) net_.wait(tickets_[done_]);
  }

 private:
  Net& net_;
  std::vector<Transport::Ticket> tickets_;
  size_t done_ = 0;
};

// All ranks count the same rounds. What is sent in one round is received in the next one, and a receive is posted at
// the round in which its message is sent, in the same order on both sides: first tree 0, then tree 1. So every wait is
// for a round that all others can finish without this rank, and two trees may use one link.

// One rank's part in the sum towards the root of a tree: segment s in round height + s.
class TreeReduce {
 public:
  TreeReduce(Net& net, const Place& place, const Part& part, Reduction reduction)
      : net_(net), place_(place), part_(part), reduction_(reduction), sent_(net) {}
  // Returns the number of scratch elements that it needs.
  size_t slots() const { return place_.is_leaf() ? 0 : 2 * kSlots * part_.largest(); }

  struct Arrays {
    ConstBuffer in;
    Buffer out;  // written at the root only
    Buffer slots;
  };
  void advance(ptrdiff_t s, const Arrays& arrays) {
    if (s >= 0 && s < part_.segments) pass_on(s, arrays);
    sent_.wait_through(s - 2);  // This includes the send of segment s - 3, whose slot is reused next.
    if (s + 1 >= 0 && s + 1 < part_.segments)
      for (int c = 0; c < 2; ++c)
        if (has(c)) received_[c] = net_.post_recv(place_.children[size_t(c)], slot(arrays, c, s + 1).span());
  }
  // Waits until the sends up to segment s are complete. Until then, those parts of `in` are in use.
  void wait_through(ptrdiff_t s) { sent_.wait_through(s); }

 private:
  void pass_on(ptrdiff_t s, const Arrays& arrays) {
    const ConstBuffer own = arrays.in[part_[s]];
    if (place_.is_leaf()) return sent_.send(place_.parent, own);
    const std::byte* sources[3];
    size_t count = 0;
    const auto add_child = [&](int c) {
      if (!has(c)) return;
      net_.wait(received_[c]);
      sources[count++] = slot(arrays, c, s).data;
    };
    add_child(0);
    sources[count++] = own.data;
    add_child(1);
    if (place_.is_root())
      return kernels::reduce_all(arrays.out[part_[s]], {sources, count}, reduction_.op, reduction_.divisor);
    const Buffer sum = slot(arrays, 0, s);
    kernels::reduce_all(sum, {sources, count}, reduction_.op);
    sent_.send(place_.parent, sum);
  }
  bool has(int c) const { return place_.children[size_t(c)] != none; }
  Buffer slot(const Arrays& arrays, int c, ptrdiff_t s) const {
    return arrays.slots[{(size_t(c) * kSlots + size_t(s) % kSlots) * part_.largest(), part_[s].count}];
  }

  Net& net_;
  const Place place_;
  const Part part_;
  const Reduction reduction_;
  Tickets sent_;
  Transport::Ticket received_[2] = {};
};

// One rank's part in the broadcast from the root of a tree: segment s comes `level` rounds after the root had it.
class TreeBroadcast {
 public:
  TreeBroadcast(Net& net, const Place& place, const Part& part, ptrdiff_t lag = 0)
      : place_(place), part_(part), lag_(lag), received_(net), sent_{Tickets(net), Tickets(net)} {}

  void advance(ptrdiff_t s, Buffer x) {
    if (s >= 0 && s < part_.segments) {
      received_.wait_through(s - lag_);
      for (size_t c = 0; c < 2; ++c)
        if (place_.children[c] != none) sent_[c].send(place_.children[c], x[part_[s]]);
    }
    for (Tickets& sent : sent_) sent.wait_through(s - 2);
    if (!place_.is_root() && s + 1 >= 0 && s + 1 < part_.segments)
      received_.receive(place_.parent, x[part_[s + 1]].span());
  }
  void finish() {
    received_.wait_through(part_.segments);
    for (Tickets& sent : sent_) sent.wait_through(part_.segments);
  }

 private:
  const Place place_;
  const Part part_;
  const ptrdiff_t lag_;
  Tickets received_, sent_[2];
};

}  // namespace

void tree_allreduce(Net& net, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch) {
  if (net.size() == 1) return alone(in, out, reduction);
  const pattern::DoubleTree trees{net.rank(), net.size()};
  const Place place[2] = {trees.place(0), trees.place(1)};
  const Part part[2] = {part_of(net, Kind::allreduce, in, 0), part_of(net, Kind::allreduce, in, 1)};
  TreeReduce reduce[2] = {{net, place[0], part[0], reduction}, {net, place[1], part[1], reduction}};
  TreeBroadcast broadcast[2] = {{net, place[0], part[0]}, {net, place[1], part[1]}};
  // Only one of the two needs slots: a rank is interior in one tree at most.
  const TreeReduce::Arrays arrays{in, out, borrow(scratch, std::max(reduce[0].slots(), reduce[1].slots()), in.dtype)};

  // Before a round, segment s of a tree is summed at all places of height < round - s, and complete at all places of
  // level < round - s - depth.
  for (ptrdiff_t round = 0; round < 2 * place[0].depth + part[0].segments; ++round)
    for (int t = 0; t < 2; ++t) {
      const ptrdiff_t descending = round - place[t].depth - place[t].level;
      reduce[t].advance(round - place[t].height, arrays);
      reduce[t].wait_through(descending + 1);  // In place, the result overwrites what was sent.
      broadcast[t].advance(descending, out);
    }
  for (int t = 0; t < 2; ++t) {
    reduce[t].wait_through(part[t].segments);
    broadcast[t].finish();
  }
}

void tree_reduce(Net& net, ConstBuffer in, Buffer out, int root, Reduction reduction, Scratch& scratch) {
  if (net.size() == 1) return alone(in, out, reduction);
  const pattern::RootedDoubleTree tree{net.rank(), net.size(), root};
  const Place place[2] = {tree.place(0), tree.place(1)};
  const Part part[2] = {part_of(net, Kind::reduce, in, 0), part_of(net, Kind::reduce, in, 1)};
  TreeReduce reduce[2] = {{net, place[0], part[0], reduction}, {net, place[1], part[1], reduction}};
  const size_t slots[2] = {reduce[0].slots(), reduce[1].slots()};
  const Buffer memory = borrow(scratch, slots[0] + slots[1], in.dtype);
  const TreeReduce::Arrays arrays[2] = {{in, out, memory[{0, slots[0]}]}, {in, out, memory[{slots[0], slots[1]}]}};

  for (ptrdiff_t round = 0; round < place[0].depth + part[0].segments; ++round)
    for (int t = 0; t < 2; ++t) reduce[t].advance(round - place[t].height, arrays[t]);
  for (int t = 0; t < 2; ++t) reduce[t].wait_through(part[t].segments);
}

void tree_broadcast(Net& net, Buffer x, int root) {
  if (net.size() == 1 || x.count == 0) return;
  if (net.size() == 2) return net.rank() == root ? net.send(1 - root, x) : net.recv(root, x.span());
  const pattern::RootedDoubleTree tree{net.rank(), net.size(), root};
  const Place place[2] = {tree.place(0), tree.place(1)};
  const Part part[2] = {part_of(net, Kind::broadcast, x, 0), part_of(net, Kind::broadcast, x, 1)};
  // A GPU's receives each hold a staging buffer.
  const auto lag = [&](int t) { return place[t].is_leaf() && x.device.is_host() ? kLeafLag : 0; };
  TreeBroadcast broadcast[2] = {{net, place[0], part[0], lag(0)}, {net, place[1], part[1], lag(1)}};
  const bool is_confirmed =
      x.device.is_host() && net.speed().rate < kConfirmedRate && net.speed().round_trip < kHighRoundTrip;
  Tickets confirmations(net);

  for (ptrdiff_t round = 0; round < place[0].depth + part[0].segments; ++round)
    for (int t = 0; t < 2; ++t) {
      const ptrdiff_t s = round - place[t].level;
      const bool confirms = is_confirmed && s >= 0 && s + kRootLead < part[1].segments;
      if (place[t].is_root()) confirmations.wait_through(2 * (s - kRootLead) + t);
      broadcast[t].advance(s, x);
      if (confirms && place[t].parent == root) confirmations.send(root, {});
      if (confirms && place[t].is_root()) confirmations.receive(std::ranges::max(place[t].children), {});
    }
  for (int t = 0; t < 2; ++t) broadcast[t].finish();
  confirmations.wait_through(2 * part[0].segments);
}

}  // namespace pycoll::algo

// Allreduce of payloads on the double binary tree. A rank adds its children's payloads to its own term, and encodes
// that sum for its parent. The root's payload goes down unchanged, so all ranks decode the same bytes. With top-k this
// is gTop-k (Shi et al., ICDCS 2019), on one tree, since it selects from the whole array.
//
// Cost of P ranks, S bytes encoded: 2 floor(log2 P) latencies, and at most 2S sent by a rank, or 3S on one tree.
// A value is encoded up to floor(log2 P) + 1 times. Each rank keeps in its residual what its own encoding loses.
#include <deque>

#include "algo/compressed/relayed_shots.h"
#include "pattern/tree.h"

namespace pycoll::algo {
namespace {

// On the host, segments let the levels work at once. Their receives are all posted first, so they must be few.
constexpr size_t kMostSegments = 16, kSegmentUnit = 16 << 10;

Layout segments_for(Range range, bool is_whole) {
  const size_t each = is_whole ? range.count : kernels::round_up(range.count / kMostSegments + 1, kSegmentUnit);
  Layout segments;
  for (size_t done = 0; done < range.count; done += each)
    segments.push_back({range.begin + done, std::min(each, range.count - done)});
  return segments;
}

// One rank's part in one tree.
class Tree {
 public:
  Tree(Net& net, pattern::Place place, Layout segments, const Compression& compression, Scratch& scratch)
      : net_(net),
        place_(place),
        segments_(std::move(segments)),
        wires_(wires_of(segments_, compression.codec, compression.payloads)),
        compression_(compression),
        held_(scratch.another()),
        memory_(borrow(held_, (place.is_leaf() ? kFirstChild : kFirstChild + 2) * total_of(wires_), DType::u8)) {
    std::ranges::copy_if(place.children, std::back_inserter(children_), [](int rank) { return rank != pattern::none; });
  }

  void post_receives_from_children() {
    for (size_t segment = 0; segment < segments_.size(); ++segment)
      for (size_t i = 0; i < children_.size(); ++i)
        received_.push_back(net_.post_recv(children_[i], payload(kFirstChild + i, segment)));
  }
  void post_receives_from_parent() {
    for (size_t segment = 0; segment < segments_.size() && !place_.is_root(); ++segment)
      received_.push_back(net_.post_recv(place_.parent, payload(kResult, segment)));
  }

  void reduce(ConstBuffer in, Stopwatch& clock) {
    for (size_t segment = 0; segment < segments_.size(); ++segment) {
      const Range range = segments_[segment];
      const Buffer sum = borrow(compression_.sums, range.count, DType::f32);
      kernels::convert_into(sum, in[range]);
      for (size_t i = 0; i < children_.size(); ++i) {
        await_next(clock);
        const codec::Part term{{0, range.count}, payload(kFirstChild + i, segment), children_[i]};
        compression_.payloads.add(compression_.codec, sum, {&term, 1});
        report().decode += clock.lap(trace::Phase::decode);
      }
      if (place_.is_root()) complete_sum(sum, range, compression_);
      const codec::Part own{{0, range.count}, payload(place_.is_root() ? kResult : kPartialSum, segment)};
      compression_.payloads.encode(compression_.codec, sum, residual_in(compression_.residual, range),
                                   moment_of(compression_, uint32_t(net_.rank()), range.begin), {&own, 1},
                                   place_.is_root() ? compression_.divisor : 1);
      report().sent += carried(compression_, {&own, 1});
      report().encode += clock.lap(trace::Phase::encode);
      place_.is_root() ? send_to_children(segment) : sent_.push_back(net_.post_send(place_.parent, own.payload));
    }
  }

  void broadcast(Buffer out, Stopwatch& clock) {
    for (size_t segment = 0; segment < segments_.size(); ++segment) {
      if (!place_.is_root()) {
        await_next(clock);
        send_to_children(segment);
      }
      const codec::Part result{segments_[segment], payload(kResult, segment),
                               place_.is_root() ? net_.rank() : place_.parent};
      compression_.payloads.decode(compression_.codec, out, {&result, 1});
      report().kept += carried(compression_, {&result, 1});
      report().decode += clock.lap(trace::Phase::decode);
    }
  }

  void await_sends() {
    for (const Transport::Ticket ticket : sent_) net_.wait(ticket);
  }

 private:
  static constexpr size_t kPartialSum = 0, kResult = 1, kFirstChild = 2;  // rows of the memory

  Bytes payload(size_t row, size_t segment) const {
    return memory_[{row * total_of(wires_), total_of(wires_)}][wires_[segment]].span();
  }
  void send_to_children(size_t segment) {
    for (const int child : children_) sent_.push_back(net_.post_send(child, payload(kResult, segment)));
  }
  void await_next(Stopwatch& clock) {
    net_.wait(received_.front());
    received_.pop_front();
    report().wire += clock.lap();
  }
  codec::Report& report() { return compression_.feedback.report; }

  Net& net_;
  const pattern::Place place_;
  const Layout segments_, wires_;
  const Compression& compression_;
  Scratch held_;
  const Buffer memory_;
  std::vector<int> children_;
  std::deque<Transport::Ticket> received_, sent_;
};

}  // namespace

// A rank has children in one tree at most. So a link carries the sums of one tree, and then the results of one tree.
void encoded_tree_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& compression, Scratch& scratch) {
  const bool selects = compression.codec.properties().selects_globally,
             has_one_tree = selects || in.count < kSegmentUnit;
  const pattern::DoubleTree trees{net.rank(), net.size()};
  const auto tree = [&](int number) {
    const Range range = has_one_tree ? Range{0, number ? 0 : in.count} : Partition{in.count, 2}[size_t(number)];
    return Tree(net, trees.place(number), segments_for(range, selects || !in.device.is_host()), compression, scratch);
  };
  const int as_leaf = trees.place(0).is_leaf() ? 0 : 1;
  Tree outer = tree(as_leaf), inner = tree(1 - as_leaf);
  inner.post_receives_from_children();
  inner.post_receives_from_parent();
  outer.post_receives_from_parent();
  Stopwatch clock;
  outer.reduce(in, clock);
  inner.reduce(in, clock);
  inner.broadcast(out, clock);
  outer.broadcast(out, clock);
  outer.await_sends();
  inner.await_sends();
  compression.feedback.report.wire += clock.lap();
}

}  // namespace pycoll::algo

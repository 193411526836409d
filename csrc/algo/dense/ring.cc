// Segmented ring. Patarasuk and Yuan 2009, "Bandwidth optimal all-reduce algorithms for clusters of workstations".
// Cost of P ranks, S bytes, chunk c_i of rank i (any layout; in an allreduce Partition{count, P}), k segments a chunk:
//   reduce_scatter  (P-1)k rounds   S - c_r bytes sent by rank r
//   allgather       (P-1)k rounds   S - c_(r+1)
//   allreduce      2(P-1)k rounds   2S - c_r - c_(r+1), which is 2S(P-1)/P where P divides the count
//   k = l ceil(largest chunk / l s), where l = largest / m, but at least 1 and at most d: the depth d, segment bytes
//   s and least bytes m (256 KiB on a GPU) of Transport::pipeline. Uneven chunks: these rounds at most.
// Chunk i is summed in the order of ranks i+1, i+2, ..., P-1, 0, ..., i.
// `in` is read once and `out` written once: partial sums stay in a few segments of scratch, which fit the cache. A
// reduce-scatter can sum 16-bit floats on the host into f32.
#include "pattern/ring.h"

#include <algorithm>

#include "algo/collectives.h"
#include "algo/local.h"

namespace pycoll::algo {
namespace {

// The segmentation of a chunk, which is the same for all ranks and chunks: `blocks` blocks of `depth` segments of
// `count` elements. `depth` segments are in flight, so that one is reduced while others travel.
struct Cut {
  size_t blocks, depth, count;
};
Cut cut_of(const Layout& layout, ConstBuffer x, Pipeline pipeline) {
  const size_t largest = largest_of(layout), bytes = largest * size_of(x.dtype);
  const size_t least = x.device.is_host() ? pipeline.least : kLeastDeviceSegment;
  const size_t depth = std::clamp<size_t>(bytes / least, 1, pipeline.depth), block = depth * pipeline.bytes;
  const size_t blocks = std::max<size_t>(1, (bytes + block - 1) / block), segments = blocks * depth;
  return {blocks, depth, (largest + segments - 1) / segments};
}

struct Job {
  ConstBuffer in;
  Buffer own;  // This rank's chunk. The reduce-scatter writes it, and the allgather sends it first.
  Buffer all;  // allgather: all chunks
  const Layout& layout;
  Reduction reduction;
  int first_round, last_round;  // of pattern::Ring
};

class Relay {
 public:
  Relay(Net& net, const Job& job, Scratch* scratch)
      : net_(net),
        job_(job),
        ring_{net.rank(), net.size()},
        cut_(cut_of(job.layout, job.own, net.pipeline())),
        flights_(cut_.depth) {
    if (scratch) slots_ = borrow(*scratch, (widens() ? 3 : 2) * cut_.depth * cut_.count, job.own.dtype);
  }

  // Starts the first `depth` items. An item is a (block, round, segment of the block), and the segment varies fastest.
  // Item i sends what item i - depth has received and reduced.
  void begin() {
    for (size_t i = 0; i < cut_.depth; ++i) start(i);
  }
  // Before item i starts, all items before i - depth + 1 are finished, and the `depth` - 1 after those are in flight.
  void end() {
    const size_t depth = cut_.depth, items = cut_.blocks * size_t(job_.last_round - job_.first_round) * depth;
    for (size_t i = depth; i < items + depth; ++i) {
      finish(i - depth);
      if (i < items) start(i);
    }
  }
  void run() {
    begin();
    end();
  }

 private:
  struct Flight {
    Transport::Ticket received = 0, sent = 0;
  };
  struct Item {
    int round;
    size_t segment;
  };
  Item item(size_t i) const {
    const size_t rounds = size_t(job_.last_round - job_.first_round), row = i / cut_.depth;
    return {job_.first_round + int(row % rounds), row / rounds * cut_.depth + i % cut_.depth};
  }

  bool widens() const { return job_.in.dtype != job_.own.dtype; }

  void start(size_t i) {
    const auto [round, segment] = item(i);
    const Range sent = part(round, segment), received = part(round + 1, segment);
    Flight& flight = flights_[i % cut_.depth];
    if (received.count) flight.received = net_.post_recv(ring_.prev(), landing(i, round, received).span());
    if (sent.count) flight.sent = net_.post_send(ring_.next(), source(i, round, segment));
  }

  void finish(size_t i) {
    const auto [round, segment] = item(i);
    const Range sent = part(round, segment), received = part(round + 1, segment);
    const Flight& flight = flights_[i % cut_.depth];
    if (received.count) {
      net_.wait(flight.received);
      if (round < ring_.rounds()) {
        const bool last = round + 1 == ring_.rounds();
        const Buffer sum = landing(i, round, received), result = last ? own(segment) : sum;
        if (widens()) {
          copy_into(result, sum);
          kernels::add_widened(result, job_.in[received]);
        } else {
          kernels::reduce_into(result, sum, job_.in[received], job_.reduction.op);
        }
        if (last) complete(result, job_.reduction.divisor);
      }
    }
    if (sent.count) net_.wait(flight.sent);
  }

  // Returns the receive buffer of item i. Partial sums arrive in the slot from which item i - 2 depth sent, and
  // finished chunks in the result.
  Buffer landing(size_t i, int round, Range range) const {
    if (round >= ring_.rounds()) return job_.all[range];
    return slots_[{i % (2 * cut_.depth) * cut_.count, range.count}];
  }
  ConstBuffer widened(size_t i, Range range) const {
    const Buffer slot = slots_[{(2 * cut_.depth + i % cut_.depth) * cut_.count, range.count}];
    kernels::convert_into(slot, job_.in[range]);
    return slot;
  }
  ConstBuffer source(size_t i, int round, size_t segment) const {
    const Range range = part(round, segment);
    if (round == 0) return widens() ? widened(i, range) : job_.in[range];
    if (round == ring_.rounds()) return own(segment);
    return landing(i - cut_.depth, round - 1, range);
  }
  Range part(int round, size_t segment) const {
    return segment_of(job_.layout[size_t(ring_.chunk(round))], segment, cut_.count);
  }
  Buffer own(size_t segment) const { return job_.own[segment_of({0, job_.own.count}, segment, cut_.count)]; }

  Net& net_;
  const Job& job_;
  const pattern::Ring ring_;
  const Cut cut_;
  Buffer slots_;
  std::vector<Flight> flights_;  // Item i is at i % depth.
};

}  // namespace

void ring_reduce_scatter(Net& net, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction,
                         Scratch& scratch) {
  if (net.size() == 1) return alone(in, out, reduction);
  const int rounds = net.size() - 1;
  Relay(net, {in, out, {}, layout, reduction, 0, rounds}, &scratch).run();
}

void ring_allgather(Net& net, Buffer x, const Layout& layout) {
  if (net.size() == 1) return;
  const int rounds = net.size() - 1;
  const Buffer own = x[layout[size_t(net.rank())]];
  Relay(net, {{}, own, x, layout, {ReduceOp::sum}, rounds, 2 * rounds}, nullptr).run();
}

struct RingAllreduce::State {
  Layout layout;
  Job job;
  Relay relay;
  State(Net& net, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch)
      : layout(layout_of(Partition{in.count, size_t(net.size())})),
        job{in, out[layout[size_t(net.rank())]], out, layout, reduction, 0, 2 * (net.size() - 1)},
        relay(net, job, &scratch) {}
};

RingAllreduce::RingAllreduce(Net& net, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch) {
  if (net.size() == 1) {
    alone(in, out, reduction);
    return;
  }
  state_ = std::make_unique<State>(net, in, out, reduction, scratch);
  state_->relay.begin();
}
RingAllreduce::~RingAllreduce() = default;

void RingAllreduce::finish() {
  if (state_) state_->relay.end();
}

void plan_ring(const Net& net, ConstBuffer in, EarlySends& early_sends) {
  const pattern::Ring ring{net.rank(), net.size()};
  const Layout layout = layout_of(Partition{in.count, size_t(net.size())});
  const Cut cut = cut_of(layout, in, net.pipeline());
  for (size_t segment = 0; segment < cut.depth; ++segment)
    early_sends.plan(ring.next(), in[segment_of(layout[size_t(ring.chunk(0))], segment, cut.count)]);
}

void ring_allreduce(Net& net, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch) {
  RingAllreduce(net, in, out, reduction, scratch).finish();
}

}  // namespace pycoll::algo

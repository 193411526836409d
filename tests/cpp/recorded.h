// Algorithms on the recorder, which sends nothing and writes down everything: what the tests of rounds, bytes and
// barriers share.
#pragma once
#include <algorithm>
#include <bit>
#include <cstdlib>
#include <functional>
#include <vector>

#include "../../tools/recording.h"
#include "algo/collectives.h"
#include "check.h"

namespace recorded {

using namespace pycoll;

inline const int kMostRanks = kQuick ? 17 : 64;
inline constexpr size_t KiB = 1 << 10;

// Arrays of f32 that nobody reads for their values.
struct Arena {
  std::vector<float> in, out;
  Arena(size_t count) : in(count, 1.0f), out(count) {}
  ConstBuffer input() { return {reinterpret_cast<const std::byte*>(in.data()), in.size(), DType::f32}; }
  Buffer output() { return {reinterpret_cast<std::byte*>(out.data()), out.size(), DType::f32}; }
};

using Body = std::function<void(Net&, Scratch&)>;
inline constexpr Pipeline kOverMemory{256 * KiB, 2}, kDeep{60 * KiB, 16};
inline Recording record(int size, const Body& body, Pipeline pipeline = kOverMemory) {
  Recording recording(size);
  Scratch scratch;
  for (int rank = 0; rank < size; ++rank) {
    Recorder transport(recording.trace(rank), rank, size);
    transport.set_pipeline(pipeline);
    Net net(transport, Deadline::after(60));
    body(net, scratch);
  }
  return recording;
}

struct Cost {
  int rounds;
  std::vector<size_t> bytes;  // sent, by rank
};
enum class Rounds { exact, at_most };

inline void expect(const char* what, size_t count, const Recording& recording, const Cost& cost,
                   Rounds rounds = Rounds::exact) {
  const int size = int(cost.bytes.size()), got = recording.rounds();
  CHECK(rounds == Rounds::exact ? got == cost.rounds : got <= cost.rounds, what, ": ", size, " ranks, ", count,
        " elements: ", got, " rounds, the formula says ", cost.rounds);
  for (int rank = 0; rank < size; ++rank)
    CHECK(recording.bytes_sent(rank) == cost.bytes[size_t(rank)], what, ": ", size, " ranks, ", count,
          " elements: rank ", rank, " sent ", recording.bytes_sent(rank), " bytes, the formula says ",
          cost.bytes[size_t(rank)]);
}

inline int ceil_log2(int x) {
  return int(std::bit_width(unsigned(x - 1)));
}
inline int floor_log2(int x) {
  return int(std::bit_width(unsigned(x))) - 1;
}
inline size_t ceil_div(size_t a, size_t b) {
  return (a + b - 1) / b;
}

// Bytes of chunk `i`, counted around the ring, of a fair division of f32.
struct Chunks {
  size_t count;
  int size;
  size_t operator[](int i) const { return 4 * (count / size_t(size) + (size_t(i % size) < count % size_t(size))); }
};

// 0, 1, around P, primes, and some that need segments.
inline std::vector<size_t> counts_for(int size) {
  const size_t p = size_t(size);
  std::vector<size_t> counts{0, 1, p - 1, p, p + 1, 12 * p, 1009, 8191, 20011, 32769};
  if (size <= 8 || size % 13 == 0) counts.insert(counts.end(), {200003, 1000003});
  return counts;
}

// For all numbers of ranks and all counts.
inline void sweep(const std::function<void(int size, size_t count)>& one) {
  for (int size = 1; size <= kMostRanks; ++size)
    for (const size_t count : counts_for(size)) one(size, count);
}

inline Cost per_rank(int rounds, int size, const std::function<size_t(int)>& bytes) {
  Cost cost{rounds, {}};
  for (int rank = 0; rank < size; ++rank) cost.bytes.push_back(bytes(rank));
  return cost;
}

using Allreduce = void (*)(Net&, ConstBuffer, Buffer, algo::Reduction, Scratch&);
inline Recording record_allreduce(int size, size_t count, Allreduce allreduce, Pipeline pipeline = kOverMemory) {
  Arena arena(count);
  const auto body = [&](Net& net, Scratch& scratch) {
    allreduce(net, arena.input(), arena.output(), {ReduceOp::avg, size}, scratch);
  };
  return record(size, body, pipeline);
}
using ReduceScatter = void (*)(Net&, ConstBuffer, Buffer, const Layout&, algo::Reduction, Scratch&);
inline Recording record_reduce_scatter(int size, const Layout& layout, ReduceScatter reduce_scatter) {
  Arena arena(total_of(layout));
  return record(size, [&](Net& net, Scratch& scratch) {
    const Buffer own = arena.output()[layout[size_t(net.rank())]];
    reduce_scatter(net, arena.input(), own, layout, {ReduceOp::sum}, scratch);
  });
}
inline Recording record_allgather(int size, const Layout& layout,
                                  const std::function<void(Net&, Buffer, Scratch&)>& allgather) {
  Arena arena(total_of(layout));
  return record(size, [&](Net& net, Scratch& scratch) { allgather(net, arena.output(), scratch); });
}
inline Layout fair(int size, size_t count) {
  return layout_of(Partition{count, size_t(size)});
}

}  // namespace recorded

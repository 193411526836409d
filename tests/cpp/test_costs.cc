// Each cost in closed form describes the messages that its algorithm really sends.
#include <bit>

#include "algo/local.h"
#include "algo/registry.h"
#include "check.h"
#include "core/dry_run.h"
#include "transport/recorder.h"

using namespace pycoll;

namespace {

// Long enough for both trees, and too short for the ring to cut its chunks. It divides by all numbers of ranks below.
constexpr size_t kCount = 6240;

// What the busiest rank sends or receives.
algo::Cost recorded_cost(const algo::Algorithm& row, int ranks) {
  const Kind kind = row.kind;
  const Layout layout = layout_of(Partition{kCount, size_t(ranks)});
  const size_t chunk = layout[0].count;
  algo::Cost most{0, 0, 0};
  for (int rank = 0; rank < ranks; ++rank) {
    std::vector<Event> events;
    Recorder transport(events, rank, ranks);
    Net net(transport, Deadline::after(60));
    Scratch in, out, scratch;
    const DryRun dry([](Task, size_t) {});
    row.run(
        {.net = net,
         .in = algo::borrow(in, kind == Kind::allgather || kind == Kind::gather ? chunk : kCount, DType::f32),
         .out = algo::borrow(out, kind == Kind::reduce_scatter || kind == Kind::scatter ? chunk : kCount, DType::f32),
         .reduction = {ReduceOp::sum},
         .scratch = scratch,
         .layout = layout,
         .received = layout,
         .largest = chunk});
    for (const Event::Kind direction : {Event::Kind::post_send, Event::Kind::post_recv}) {
      double messages = 0, bytes = 0;
      for (const Event& event : events)
        if (event.kind == direction && event.bytes) ++messages, bytes += double(event.bytes);
      most.messages = std::max(most.messages, messages), most.bytes = std::max(most.bytes, bytes);
    }
  }
  return most;
}

}  // namespace

TEST("a cost has the bytes and messages of its algorithm's recorded schedule") {
  int compared = 0;
  for (const algo::Algorithm& row : algo::algorithms())
    for (const int ranks : {2, 3, 4, 8, 13, 16}) {
      // The messages of these two are those of the handshake.
      if (!row.cost || row.algo == Algo::direct || row.kind == Kind::barrier) continue;
      const bool is_power = std::has_single_bit(unsigned(ranks));
      algo::SelectionInput input{row.kind, DType::f32, kCount * sizeof(float), ranks, ranks, algo::Medium::messages};
      if (row.algo == Algo::halving) input.nodes = ranks / 2;  // It has a cost only on two levels.
      const algo::Cost cost = row.cost(input);
      if (std::isinf(cost.rounds) || (row.algo == Algo::halving && !is_power)) continue;
      const algo::Cost real = recorded_cost(row, ranks);
      const std::string what =
          concat(row.name, " ", name_of(row.kind), " on ", ranks, " ranks: ", cost.messages, " messages and ",
                 cost.bytes, " bytes, recorded ", real.messages, " and ", real.bytes);
      // Where ranks differ, a cost also has the bytes that a rank waits for while others forward them, in each round.
      const bool is_even = row.uniform && (is_power || (row.algo != Algo::doubling && row.algo != Algo::dissemination));
      const double slack = is_even ? 1 : 1 + cost.rounds;
      CHECK(real.bytes <= cost.bytes + 1 && cost.bytes <= slack * real.bytes + 1, what);
      // A ring that starts early counts the handshake's messages to the ranks that are not its neighbour.
      const double handshake = row.algo == Algo::ring && cost.has_handshake ? ranks - 2 : 0;
      CHECK(real.messages <= cost.messages - handshake && cost.messages - handshake <= slack * real.messages, what);
      ++compared;
    }
  CHECK(compared > 100, compared);
}

// Collectives in shared memory on the recorder, for P = 1 ... 64: they send nothing, and their barriers and the bytes
// read from peers are what the heads of their files say. And what the recorder itself must find.
#include "recorded.h"

using namespace recorded;

namespace {

// Direct collectives send nothing: barriers, and bytes read from peers in place. Stages of 4 KiB make many blocks.
void check_direct(int size, size_t count) {
  constexpr size_t kStage = 4 * KiB, kBlock = kStage / 4;
  const size_t p = size_t(size), slot = kBlock / p;
  const Layout layout = fair(size, count);
  Arena arena(count);
  const auto expect_reads = [&](const char* what, size_t barriers, const std::function<size_t(int)>& elements,
                                const Body& body) {
    Recording recording(size);
    for (int rank = 0; rank < size; ++rank) {
      SharedRecorder transport(recording.trace(rank), rank, size, kStage);
      Net net(transport, Deadline::after(60));
      Scratch scratch;
      body(net, scratch);
    }
    CHECK(recording.messages().empty(), what);
    CHECK(size_t(recording.barriers()) == barriers, what, ": ", size, " ranks, ", count,
          " elements: ", recording.barriers(), " barriers, the formula says ", barriers);
    for (int r = 0; r < size; ++r)
      CHECK(recording.bytes_accessed(r) == 4 * elements(r), what, ": ", size, " ranks, ", count, " elements: rank ", r,
            " read ", recording.bytes_accessed(r), " bytes, the formula says ", 4 * elements(r));
  };
  const auto own = [&](int r) { return layout[size_t(r)]; };
  const size_t blocks = ceil_div(count, kBlock);
  // More than two ranks leave room for their sums behind each block.
  const size_t shown = p <= 2 ? kBlock : kBlock * p / (p + 1) - 1;
  const auto allreduce_reads = [&](int r) {
    size_t elements = 0;
    for (size_t left = count; left > 0; left -= std::min(left, shown)) {
      const size_t block = std::min(left, shown), part = block / p + (size_t(r) < block % p);
      elements += p <= 2 ? block * (p - 1) : part * (p - 1) + block - part;
    }
    return elements;
  };
  expect_reads("direct_allreduce",
               p == 1 || count == 0 ? 0
               : p == 2             ? blocks
                                    : ceil_div(count, shown) + 1,
               allreduce_reads, [&](Net& net, Scratch&) {
                 algo::direct_allreduce(net, arena.input(), arena.output(), {ReduceOp::sum});
               });
  expect_reads(
      "direct_reduce_scatter", ceil_div(largest_of(layout), slot), [&](int r) { return own(r).count * (p - 1); },
      [&](Net& net, Scratch&) {
        const Buffer chunk = arena.output()[own(net.rank())];
        algo::direct_reduce_scatter(net, arena.input(), chunk, layout, {ReduceOp::sum});
      });
  expect_reads(
      "direct_allgather", ceil_div(largest_of(layout), kBlock), [&](int r) { return count - own(r).count; },
      [&](Net& net, Scratch&) { algo::direct_allgather(net, arena.input()[own(net.rank())], arena.output(), layout); });
  const int root = size / 2;
  expect_reads(
      "direct_broadcast", blocks, [&](int r) { return r == root ? 0 : count; },
      [&](Net& net, Scratch&) { algo::direct_broadcast(net, arena.output(), root); });
  expect_reads(
      "direct_reduce", blocks, [&](int r) { return r == root ? count * (p - 1) : 0; },
      [&](Net& net, Scratch&) { algo::direct_reduce(net, arena.input(), arena.output(), root, {ReduceOp::sum}); });
}

// In place: the same, and allreduce over symmetric memory writes its chunk into the P - 1 other arrays as well.
void check_in_place(int size, size_t count) {
  const size_t p = size_t(size);
  const Layout layout = fair(size, count);
  const auto own = [&](int r) { return layout[size_t(r)].count; };
  Arena arena(count);
  algo::Places places;
  for (int r = 0; r < size; ++r) places.in.push_back(arena.input().data), places.out.push_back(arena.output().data);
  const auto expect = [&](const char* what, int barriers, const std::function<size_t(int)>& elements,
                          const Body& body) {
    Recording recording(size);
    for (int rank = 0; rank < size; ++rank) {
      SharedRecorder transport(recording.trace(rank), rank, size);
      Net net(transport, Deadline::after(60));
      Scratch scratch;
      body(net, scratch);
    }
    CHECK(recording.messages().empty(), what);
    CHECK(recording.barriers() == barriers, what, ": ", size, " ranks, ", count, " elements: ", recording.barriers());
    for (int r = 0; r < size; ++r)
      CHECK(recording.bytes_accessed(r) == 4 * elements(r), what, ": ", size, " ranks, ", count, " elements: rank ", r,
            " read ", recording.bytes_accessed(r), " bytes, the formula says ", 4 * elements(r));
  };
  const auto chunk = [&](Net& net) { return arena.output()[layout[size_t(net.rank())]]; };
  const algo::Reduction sum{ReduceOp::sum};
  const auto reduced = [&](int r) { return own(r) * (p - 1); };
  const auto both = [&](int r) { return 2 * own(r) * (p - 1); };
  const auto shared = [&](int r) { return own(r) * (p - 1) + count - own(r); };
  const auto rest = [&](int r) { return count - own(r); };
  const auto all_but_root = [&](int r) { return r == 0 ? 0 : count; };
  expect("symmetric_allreduce", 1, both,
         [&](Net& net, Scratch&) { algo::symmetric_allreduce(net, places, arena.input(), sum); });
  expect("symmetric_reduce_scatter", 1, reduced,
         [&](Net& net, Scratch&) { algo::symmetric_reduce_scatter(net, places, chunk(net), layout, sum); });
  expect("symmetric_allgather", 1, rest,
         [&](Net& net, Scratch&) { algo::symmetric_allgather(net, places, arena.output(), layout); });
  expect("symmetric_broadcast", 1, all_but_root,
         [&](Net& net, Scratch&) { algo::symmetric_broadcast(net, places, arena.output(), 0); });
  const auto at_root = [&](const std::function<size_t(int)>& elements) {
    return [elements](int r) { return r == 0 ? elements(r) : 0; };
  };
  expect("symmetric_reduce", 1, at_root([&](int) { return count * (p - 1); }),
         [&](Net& net, Scratch&) { algo::symmetric_reduce(net, places, arena.output(), 0, sum); });
  expect("symmetric_gather", 1, at_root(rest),
         [&](Net& net, Scratch&) { algo::symmetric_gather(net, places, arena.output(), 0, layout); });
  expect(
      "symmetric_scatter", 1, [&](int r) { return r == 0 ? 0 : own(r); },
      [&](Net& net, Scratch&) { algo::symmetric_scatter(net, places, chunk(net), 0, layout); });
  expect("single_copy_allreduce", 2, shared, [&](Net& net, Scratch& s) {
    algo::single_copy_allreduce(net, places, arena.input(), arena.output(), sum, s);
  });
  expect("single_copy_reduce_scatter", 1, reduced, [&](Net& net, Scratch& s) {
    algo::single_copy_reduce_scatter(net, places, arena.input(), chunk(net), layout, sum, s);
  });
  algo::Places in_private = places;
  in_private.by_kernel = true;
  expect("allgather by the kernel", 1, rest,
         [&](Net& net, Scratch&) { algo::symmetric_allgather(net, in_private, arena.output(), layout); });
}

TEST("barriers and reads: in place") {
  for (int size = 1; size <= kMostRanks; ++size)
    for (const size_t count : {size_t(0), size_t(1), size_t(size) + 1, size_t(1009), size_t(100003)})
      if (count < 100000 || size <= 8 || size % 13 == 0) check_in_place(size, count);  // it takes P^2 times as long
}

TEST("barriers and reads: direct") {
  for (int size = 1; size <= kMostRanks; ++size)
    for (const size_t count : {size_t(0), size_t(1), size_t(size) - 1, size_t(size) + 1, size_t(1009), size_t(8191)})
      check_direct(size, count);
}

// What must not pass: the recorder itself.
template <class Body>
std::string failure_of(int size, Body body) {
  try {
    record(size, body).messages();
  } catch (const TransportError& error) {
    return error.what();
  }
  return "";
}

TEST("recorder: deadlocks, lost messages and wrong sizes are found") {
  std::byte memory[8] = {};
  const Bytes bytes(memory);
  // Both send first: it ends only where a transport buffers.
  auto message = failure_of(2, [&](Net& net, Scratch&) {
    net.send(1 - net.rank(), bytes);
    net.recv(1 - net.rank(), bytes);
  });
  CHECK(message.find("deadlock") != std::string::npos, message);
  message = failure_of(3, [&](Net& net, Scratch&) { net.recv((net.rank() + 1) % 3, bytes); });
  CHECK(message.find("deadlock") != std::string::npos, message);
  message = failure_of(2, [&](Net& net, Scratch&) { net.rank() ? net.recv(0, bytes) : net.send(1, bytes.first(4)); });
  CHECK(message.find("4 bytes, its receive wants 8") != std::string::npos, message);
  message = failure_of(2, [&](Net& net, Scratch&) { net.rank() ? net.recv(0, bytes) : void(net.post_send(1, bytes)); });
  CHECK(message.find("never waits") != std::string::npos, message);
  message = failure_of(2, [&](Net& net, Scratch&) {
    if (net.rank() == 0) net.send(1, bytes);
  });
  CHECK(message.find("deadlock") != std::string::npos, message);
  message = failure_of(2, [&](Net& net, Scratch&) { net.exchange(1 - net.rank(), bytes, 1 - net.rank(), bytes); });
  CHECK(message.empty(), message);
}

TEST("recorder: a barrier of shared memory ends a round for all ranks") {
  Recording recording(3);
  std::byte memory[8] = {};
  for (int rank = 0; rank < 3; ++rank) {
    SharedRecorder transport(recording.trace(rank), rank, 3);
    Net net(transport, Deadline::after(60));
    if (rank == 0) net.send(1, memory);
    if (rank == 1) net.recv(0, memory);
    net.shared()->note_access((rank + 1) % 3, 5);
    net.shared()->barrier(net.deadline());
    if (rank == 2) net.send(1, memory);
    if (rank == 1) net.recv(2, memory);
  }
  const auto messages = recording.messages();
  CHECK(messages.size() == 2 && recording.rounds() == 2 && recording.barriers() == 1, messages.size());
  CHECK(messages[1].from == 2 && messages[1].round == 2, messages[1].round);
  CHECK(recording.bytes_accessed(1) == 5 && recording.bytes_sent(0) == 8, recording.bytes_accessed(1));
}

}  // namespace

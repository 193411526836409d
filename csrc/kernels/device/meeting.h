// Barriers ("meetings") among the kernels of different ranks, each with any number of blocks. A kernel that works with
// others enters one first and leaves it last (core/device_meeting.h).
//
// A rank needs only one resident block to signal the others. A kernel's waiting blocks are so few that those of all
// ranks fit, even if all ranks share one device (DeviceMeeting::blocks).
//
// docs/internals/kernels.md says what each of these accesses orders, and tests/cpp/test_meeting.cc runs them on
// threads.
#pragma once
#include "core/device_meeting.h"
#include "kernels/device/context.h"

namespace pycoll::kernels::device {

// Signals this rank's arrival to its peers; one block calls it. A peer that observes the signal sees what the block's
// threads wrote before their last sync().
template <class C>
PYCOLL_DEVICE void arrive(C& on, const DeviceMeeting& at, uint64_t arrival) {
  const uint32_t peer = on.thread();
  if (peer < at.ranks && peer != at.rank) on.signal(&at.cells[peer][at.rank], arrival);
}

// Waits until a cell has reached `arrival`. Returns false if this rank gives up first.
template <class C>
PYCOLL_DEVICE bool await_cell(C& on, const DeviceMeeting& at, const uint64_t* cell, uint64_t arrival) {
  constexpr uint32_t kLooks = 64;  // polls of the cell per check of the clock and the abort flag
  uint64_t began = 0;
  for (uint32_t looks = 1; on.observe(cell) < arrival; ++looks) {
    if (looks % kLooks == 0) {
      if (on.observe(at.gave_up)) return false;
      const uint64_t now = on.nanoseconds();
      if (!began) began = now;
      if (now - began > at.patience) {
        on.signal(at.gave_up, 1);
        return false;
      }
    }
    on.relax();
  }
  return true;
}

// Waits until all peers have reached `arrival`, or this rank gives up. Each peer is awaited by one thread, and sync()
// passes what they have seen on to the block.
template <class C>
PYCOLL_DEVICE void await(C& on, const DeviceMeeting& at, uint64_t arrival) {
  const uint32_t peer = on.thread();
  if (peer < at.ranks && peer != at.rank) await_cell(on, at, &at.cells[at.rank][peer], arrival);
  on.sync();
}

// Shared memory of a kernel with many barriers, which counts the waits that were given up.
struct TimedOutWaits {
  uint32_t count;
};

// Prepares such a kernel for its first barrier(), and returns the number of the last meeting.
template <class C>
PYCOLL_DEVICE uint64_t begin_meetings(C& on, const DeviceMeeting& at) {
  if (on.thread() == 0) on.template shared<TimedOutWaits>().count = 0;
  return on.observe(&at.cells[at.rank][at.rank]);
}

// A barrier of all blocks of all ranks. Returns false in the whole block if this rank has given up, and the kernel must
// then end.
template <class C>
PYCOLL_DEVICE bool barrier(C& on, const DeviceMeeting& at, uint64_t arrival) {
  const uint32_t peer = on.thread();
  if (last_block(on, &at.tickets[0])) {
    if (peer == at.rank) at.tickets[0] = 0;  // No block takes a ticket again before this thread's signal.
    if (peer < at.ranks) on.signal(&at.cells[peer][at.rank], arrival);
  }
  uint32_t& absences = on.template shared<TimedOutWaits>().count;
  if (peer < at.ranks && !await_cell(on, at, &at.cells[at.rank][peer], arrival)) on.add(&absences, 1u);
  on.sync();
  return absences == 0;
}

// Copies `count` words with the whole grid.
template <class Word, class C>
PYCOLL_DEVICE void copy_words(C& on, std::byte* dst, const std::byte* src, uint64_t count) {
  constexpr uint32_t kRows = 4;  // loads under way at once
  const uint64_t threads = uint64_t(on.blocks()) * kThreads;
  auto* const to = reinterpret_cast<Word*>(dst);
  const auto* const from = reinterpret_cast<const Word*>(src);
  for (uint64_t first = uint64_t(on.block()) * kThreads + on.thread(); first < count; first += kRows * threads) {
    Word words[kRows] = {};
    PYCOLL_UNROLL
    for (uint32_t r = 0; r < kRows; ++r)
      if (first + r * threads < count) words[r] = from[first + r * threads];
    PYCOLL_UNROLL
    for (uint32_t r = 0; r < kRows; ++r)
      if (first + r * threads < count) to[first + r * threads] = words[r];
  }
}

struct alignas(16) Quad {
  uint32_t word[4];
};

// Copies src to dst with the whole grid, in the widest words to which both can be aligned.
template <class C>
PYCOLL_DEVICE void copy_bytes(C& on, std::byte* dst, const std::byte* src, uint64_t bytes) {
  const auto to = reinterpret_cast<uint64_t>(dst), apart = to ^ reinterpret_cast<uint64_t>(src);
  const uint32_t width = apart % 16 == 0 ? 16 : apart % 4 == 0 ? 4 : apart % 2 == 0 ? 2 : 1;
  uint64_t head = -to % width;
  if (head > bytes) head = bytes;
  const uint64_t words = (bytes - head) / width, end = head + words * width;
  copy_words<uint8_t>(on, dst, src, head);
  if (width == 16) copy_words<Quad>(on, dst + head, src + head, words);
  if (width == 4) copy_words<uint32_t>(on, dst + head, src + head, words);
  if (width == 2) copy_words<uint16_t>(on, dst + head, src + head, words);
  if (width == 1) copy_words<uint8_t>(on, dst, src, words);
  copy_words<uint8_t>(on, dst + end, src + end, bytes - end);
}

// A kernel's state between enter() and leave().
struct BarrierState {
  uint64_t arrival = 0;  // the number of the meeting
  uint64_t shift = 0;    // the offset of the stages' current half
};

// Copies the input to this rank's stage, if that is asked for, and waits until all ranks have arrived.
template <class C>
PYCOLL_DEVICE BarrierState enter(C& on, const DeviceExchange& exchange) {
  const DeviceMeeting& at = exchange.meeting;
  if (at.ranks == 0) return {};
  const uint64_t arrival = on.observe(&at.cells[at.rank][at.rank]) + 1, shift = arrival % 2 * exchange.half;
  // Earlier work on the stream is complete. The kernel's own copy is complete once its last block is.
  bool complete = on.block() == 0;
  if (exchange.shown_bytes) {
    copy_bytes(on, exchange.stage + shift, exchange.shown, exchange.shown_bytes);
    complete = last_block(on, &at.tickets[0]);
  }
  if (complete) arrive(on, at, arrival);
  await(on, at, arrival);
  return {arrival, shift};
}

// Ends the meeting in the last block, after all others have read the state that it changes.
template <class C>
PYCOLL_DEVICE void leave(C& on, const DeviceExchange& exchange, BarrierState visit) {
  const DeviceMeeting& at = exchange.meeting;
  if (at.ranks == 0 || !last_block(on, &at.tickets[1])) return;
  if (exchange.closes) {
    ++visit.arrival;
    arrive(on, at, visit.arrival);
    await(on, at, visit.arrival);
  }
  if (on.thread() != 0) return;
  at.tickets[0] = at.tickets[1] = 0;
  on.signal(&at.cells[at.rank][at.rank], visit.arrival);
}

}  // namespace pycoll::kernels::device

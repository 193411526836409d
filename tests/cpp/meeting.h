// Ranks whose kernels meet, each with some memory that all of them reach.
#pragma once
#include <array>
#include <atomic>
#include <vector>

#include "device.h"
#include "kernels/device/copy_body.h"

namespace meeting {

using namespace pycoll;
namespace device = kernels::device;

inline constexpr size_t kHalf = 8192;
inline constexpr size_t kWords = 1300;  // a second block has some of them

// A kernel that meets others many times. In each round a thread writes a word for the next rank, and checks the one
// that a thread of another block of the rank before has written.
struct Relay {
  DeviceMeeting at;
  uint32_t *own, *next;  // two halves each
  uint32_t rounds;
  std::atomic<int>* wrong;

  template <class C>
  void operator()(C& on) const {
    const uint32_t threads = on.blocks() * device::kThreads, thread = on.block() * device::kThreads + on.thread();
    uint64_t arrival = device::begin_meetings(on, at);
    for (uint32_t round = 0; round < rounds; ++round) {
      const size_t half = ++arrival % 2 * threads;
      next[half + thread] = uint32_t(arrival);
      if (!device::barrier(on, at, arrival)) return;
      if (own[half + threads - 1 - thread] != arrival) ++*wrong;
    }
  }
};

// The memory of the ranks, of which all reach all.
struct Ranks {
  explicit Ranks(uint32_t count) : count(count), all(count) {}

  struct Rank {
    std::vector<uint64_t> cells = std::vector<uint64_t>(DeviceMeeting::kMostRanks);
    std::array<uint32_t, 2> tickets{};
    uint64_t gave_up = 0;
    alignas(16) std::array<std::byte, 2 * kHalf> stage{};
    alignas(16) std::array<uint32_t, kWords> own{};
    std::vector<std::array<uint32_t, kWords>> seen;
    std::array<uint32_t, 2 * 3 * device::kThreads> inbox{};  // for up to three blocks
    std::atomic<int> missed{0};
  };

  DeviceMeeting meeting(uint32_t rank, double patience = 60) {
    DeviceMeeting at{.tickets = all[rank].tickets.data(),
                     .gave_up = &all[rank].gave_up,
                     .patience = uint64_t(patience * 1e9),
                     .rank = rank,
                     .ranks = count};
    for (uint32_t peer = 0; peer < count; ++peer) at.cells[peer] = all[peer].cells.data();
    return at;
  }
  // Every rank gets what all have: shown to them, or read where it is.
  device::Copies gather(uint32_t rank, bool shown) {
    Rank& self = all[rank];
    self.seen.assign(count, {});
    device::Copies body{.exchange = {.meeting = meeting(rank), .closes = !shown}, .count = count};
    if (shown) {
      body.exchange.shown = reinterpret_cast<std::byte*>(self.own.data()), body.exchange.stage = self.stage.data();
      body.exchange.shown_bytes = sizeof self.own, body.exchange.half = kHalf;
    }
    for (uint32_t peer = 0; peer < count; ++peer)
      body.copy[peer] = {reinterpret_cast<std::byte*>(self.seen[peer].data()),
                         shown ? all[peer].stage.data() : reinterpret_cast<std::byte*>(all[peer].own.data()),
                         sizeof self.own};
    return body;
  }
  Relay relay(uint32_t rank, uint32_t rounds, double patience = 60) {
    return {meeting(rank, patience), all[rank].inbox.data(), all[(rank + 1) % count].inbox.data(), rounds,
            &all[rank].missed};
  }
  void write(uint32_t rank, uint32_t turn) { all[rank].own.fill(turn * count + rank); }
  int wrong(uint32_t rank, uint32_t turn) const {
    int errors = 0;
    for (uint32_t peer = 0; peer < count; ++peer)
      for (const uint32_t word : all[rank].seen[peer]) errors += word != turn * count + peer;
    return errors;
  }

  const uint32_t count;
  std::vector<Rank> all;
};

}  // namespace meeting

// Kernels of different ranks that meet, on fibers: threads of a block and blocks of a grid run in any order.
#include "meeting.h"

#include <atomic>
#include <chrono>
#include <thread>

namespace {

using namespace meeting;

// All blocks but the first begin late.
template <class Body = device::Copies>
void run_on_fibers(const Body& body, uint32_t blocks, uint64_t seed) {
  device::run_on_fibers(
      blocks, seed,
      [&](device::fibers::Thread& on) {
        for (int i = 0; on.block() && i < 20; ++i) on.relax();
        body(on);
      },
      [] {
        std::this_thread::yield();
        return true;  // it goes on
      });
}

TEST("what a rank shows, or has where it is, all others have behind a meeting, time after time") {
  for (const uint32_t count : {1u, 2u, 3u, 5u}) {
    Ranks ranks(count);
    std::atomic<int> wrong{0};
    std::vector<std::thread> threads;
    for (uint32_t rank = 0; rank < count; ++rank)
      threads.emplace_back([&, rank] {
        for (uint32_t turn = 1; turn <= (kQuick ? 10 : 60); ++turn) {
          ranks.write(rank, turn);
          run_on_fibers(ranks.gather(rank, turn % 3 != 0), 1 + turn % 3, turn + rank);
          wrong += ranks.wrong(rank, turn);
        }
      });
    for (std::thread& thread : threads) thread.join();
    CHECK(wrong == 0, count, " ranks: ", wrong.load(), " words were not there yet");
  }
}

TEST("kernels meet many times, and one that has given up comes to no further meeting") {
  Ranks ranks(3);
  std::vector<std::thread> threads;
  for (uint32_t rank = 0; rank < 3; ++rank)
    threads.emplace_back([&, rank] {
      for (uint32_t rounds = 1; rounds <= 4; ++rounds) run_on_fibers(ranks.relay(rank, rounds), 3, rounds + rank);
    });
  for (std::thread& thread : threads) thread.join();
  for (const Ranks::Rank& rank : ranks.all) CHECK(rank.missed == 0 && rank.cells[0] == 10);
  run_on_fibers(ranks.relay(0, 5, 0.01), 1, 1);
  CHECK(ranks.all[0].gave_up && ranks.all[1].cells[0] == 11);
}

TEST("a rank that gives up, or is told to, waits no more, and others still do") {
  Ranks ranks(3);
  std::atomic<int> ended{0};
  const auto start = [&](uint32_t rank, double patience) {
    return std::thread([&, rank, patience] {
      run_on_fibers({.exchange = {.meeting = ranks.meeting(rank, patience)}, .count = 0}, 1, rank);
      ++ended;
    });
  };
  std::thread first = start(0, 60), second = start(1, 60);
  std::this_thread::sleep_for(std::chrono::milliseconds(50));
  CHECK(ended == 0);
  std::atomic_ref(ranks.all[0].gave_up).store(1);
  first.join();
  CHECK(ended == 1 && !ranks.all[1].gave_up);
  start(2, 60).join();  // it has come after all
  second.join();
  start(1, 0.05).join();
  CHECK(ranks.all[1].gave_up);
}

}  // namespace

// Kernels of different ranks that meet, on threads: the thread sanitizer finds what the meeting does not order
// (docs/internals/kernels.md). Words are ordered as a Context promises, and no more than that.
#include <pthread.h>

#include <atomic>
#include <chrono>
#include <thread>

#include "meeting.h"

namespace {

using namespace meeting;

// std::barrier orders more than those who meet there: all barriers have some words in common.
class Barrier {
 public:
  explicit Barrier(unsigned threads) { pthread_barrier_init(&barrier_, nullptr, threads); }
  ~Barrier() { pthread_barrier_destroy(&barrier_); }
  void wait() { pthread_barrier_wait(&barrier_); }

 private:
  pthread_barrier_t barrier_;
};

// A Context whose threads are threads.
struct Block {
  Barrier barrier{device::kThreads};
  uint32_t ticket = 0;
  device::TimedOutWaits absences{};
};
class OnThreads {
 public:
  OnThreads(Block& block, uint32_t index, uint32_t blocks, uint32_t thread)
      : memory_(block), block_(index), blocks_(blocks), thread_(thread) {}
  uint32_t block() const { return block_; }
  uint32_t blocks() const { return blocks_; }
  uint32_t thread() const { return thread_; }
  void sync() { memory_.barrier.wait(); }
  uint32_t count(uint32_t* at) { return std::atomic_ref(*at).fetch_add(1, std::memory_order_acq_rel); }
  uint32_t add(uint32_t* at, uint32_t value) {
    return std::atomic_ref(*at).fetch_add(value, std::memory_order_relaxed);
  }
  void signal(uint64_t* at, uint64_t value) { std::atomic_ref(*at).store(value, std::memory_order_release); }
  uint64_t observe(uint64_t* at) { return std::atomic_ref(*at).load(std::memory_order_acquire); }
  uint64_t observe(const uint64_t* at) { return observe(const_cast<uint64_t*>(at)); }
  void relax() { std::this_thread::yield(); }
  uint64_t nanoseconds() { return uint64_t(std::chrono::steady_clock::now().time_since_epoch().count()); }
  template <class T>
  T& shared() {
    if constexpr (std::is_same_v<T, uint32_t>)
      return memory_.ticket;
    else
      return memory_.absences;
  }

 private:
  Block& memory_;
  const uint32_t block_, blocks_, thread_;
};

TEST("a meeting orders every access of one rank before those of the others") {
  constexpr uint32_t kRanks = 2, kBlocks = 2;
  Ranks ranks(kRanks);
  std::array<int, kRanks> wrong{};  // by rank: a common counter would order what the meeting does not
  std::vector<std::thread> threads;
  // Kernels of a rank run one after the other, as in a stream; between them it has written something else.
  struct Stream {
    Barrier kernel{kBlocks * device::kThreads};
    std::array<Block, kBlocks> blocks;
    device::Copies body;
  };
  std::array<Stream, kRanks> streams;
  for (uint32_t rank = 0; rank < kRanks; ++rank)
    for (uint32_t t = 0; t < kBlocks * device::kThreads; ++t)
      threads.emplace_back([&, rank, t] {
        Stream& stream = streams[rank];
        for (uint32_t turn = 1; turn <= (kQuick ? 6 : 12); ++turn) {
          if (t == 0) ranks.write(rank, turn), stream.body = ranks.gather(rank, turn % 3 != 0);
          stream.kernel.wait();
          const uint32_t block = t / device::kThreads;
          OnThreads on(stream.blocks[block], block, kBlocks, t % device::kThreads);
          stream.body(on);
          stream.kernel.wait();
          if (turn % 2) ranks.relay(rank, 3)(on);
          stream.kernel.wait();
          if (t == 0) wrong[rank] += ranks.wrong(rank, turn);
        }
      });
  for (std::thread& thread : threads) thread.join();
  for (const Ranks::Rank& rank : ranks.all) CHECK(rank.missed == 0);
  for (const int words : wrong) CHECK(words == 0, words, " words were not there yet");
}

}  // namespace

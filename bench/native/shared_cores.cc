// What the scheduler costs where processes outnumber two cores, without pycoll. As in bench/ordinary.py, a barrier
// precedes each call, a block's time is the mean of its calls on the slowest rank, and a result is the median of
// blocks.
#include <algorithm>
#include <chrono>
#include <stdexcept>

#include "flags.h"
#include "forked.h"

namespace {

constexpr int kBlocks = 11, kResults = 15, kMostRanks = 4;

struct Shared {
  alignas(64) std::atomic<int> arrivals{0};
  alignas(64) std::atomic<int> message{0};
  alignas(64) std::atomic<bool> finished{false};
  alignas(64) double means[kMostRanks];
};

double microseconds() {
  return std::chrono::duration<double, std::micro>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

// Binds this process to `count` of the cores that it may use, from the one with index `first` on.
void bind_to(int first, int count) {
  cpu_set_t cores;
  sched_getaffinity(0, sizeof cores, &cores);
  for (int core = 0, index = 0; core < CPU_SETSIZE; ++core) {
    if (!CPU_ISSET(core, &cores)) continue;
    if (index < first || index >= first + count) CPU_CLR(core, &cores);
    ++index;
  }
  if (sched_setaffinity(0, sizeof cores, &cores)) throw std::runtime_error("two cores are needed");
}

struct Timer {
  Shared& shared;
  int rank, ranks, calls;
  std::function<void()> barrier;

  double block(auto prepare, auto call) const {
    double spent = 0;
    for (int i = 0; i < calls; ++i) {
      prepare();
      barrier();
      const double begin = microseconds();
      call();
      spent += microseconds() - begin;
    }
    shared.means[rank] = spent / calls;
    barrier();
    return *std::max_element(shared.means, shared.means + ranks);
  }

  void print(const char* name, auto prepare, auto call) const {
    double results[kResults], blocks[kBlocks];
    for (double& result : results) {
      for (double& each : blocks) each = block(prepare, call);
      std::ranges::sort(blocks);
      result = blocks[kBlocks / 2];
    }
    std::ranges::sort(results);
    if (rank == 0) printf("%-48s %9.2f %9.2f %9.2f\n", name, results[0], results[kResults / 2], results[kResults - 1]);
  }
};

// Ranks that compare their calls must all have run before any of them returns.
void broadcasts(Shared& shared, int rank) {
  bind_to(rank % 2, 1);
  int arrivals = 0, message = 0;
  const auto barrier = [&] {
    ++shared.arrivals;
    for (arrivals += kMostRanks; shared.arrivals < arrivals;) sched_yield();
  };
  const auto broadcast = [&] {
    if (rank == 0) shared.message = message;
    while (shared.message < message) sched_yield();
  };
  const auto compared = [&] {
    if (rank == 0) shared.message = message;
    barrier();
  };
  const Timer timer{shared, rank, kMostRanks, 60, barrier};
  timer.print("4 ranks, broadcast, the root runs ahead", [&] { ++message; }, broadcast);
  timer.print("4 ranks, broadcast, all wait for all", [&] { ++message; }, compared);
}

// The call is a fixed amount of work and a barrier, so only the scheduler makes results differ. Rank 2 is the busy
// process.
void fixed_work(Shared& shared, Flags& flags, int rank, const char* name) {
  if (rank == 2) {
    bind_to(0, 2);
    while (!shared.finished) continue;
    return;
  }
  bind_to(rank, 1);
  const auto work = [] {
    for (uint64_t i = 0, x = 3; i < 800'000; ++i, x *= x) asm volatile("" : "+r"(x));
  };
  const Timer timer{shared, rank, 2, 2, [&] { flags.meet(rank, 2); }};
  timer.print(name, work, [&] { work(), timer.barrier(); });
  shared.finished = true;
}

int run(int processes, auto body) {
  void* const at = mmap(nullptr, sizeof(Shared), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
  Flags* const flags = Flags::create();
  if (at == MAP_FAILED || !flags) return perror("shared_cores: shared memory"), 1;
  Shared& shared = *new (at) Shared;
  return fork_ranks(processes, [&](int rank) {
    alarm(60);  // The waits have no deadline, and a peer may have failed.
    body(shared, *flags, rank);
  });
}

}  // namespace

int main() {
  printf("%-48s %9s %9s %9s\n", "microseconds", "least", "median", "most");
  fflush(stdout);
  return run(kMostRanks, [](Shared& s, Flags&, int rank) { broadcasts(s, rank); }) ||
         run(2, [](Shared& s, Flags& f, int rank) { fixed_work(s, f, rank, "2 ranks, fixed work"); }) ||
         run(3, [](Shared& s, Flags& f, int rank) { fixed_work(s, f, rank, "2 ranks, fixed work, a busy process"); });
}

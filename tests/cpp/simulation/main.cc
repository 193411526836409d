// A deterministic simulation of failure detection and recovery. See docs/reference/failures.md.
#include <atomic>
#include <charconv>
#include <mutex>
#include <thread>

#include "core/deadline.h"
#include "job.h"

namespace {

using simulation::Job;

constexpr const char* kUsage =
    R"(usage: simulate [--seeds N] [--first SEED] [--ranks N] [--threads N] | --replay SEED [--ranks N]
Runs 10,000 seeds from seed 1, each with 3 to 64 ranks, unless told otherwise. --replay prints one seed's events.
)";
constexpr int kShown = 5;       // seeds for each kind of violation
constexpr int kRepeated = 100;  // One seed in so many runs twice, and must give the same events.

class Campaign {
 public:
  void run(uint64_t seed, int ranks, bool verbose) {
    Job job(seed, ranks, verbose);
    if (verbose) std::printf("%s\n", job.scenario().describe().c_str());
    job.run();
    auto violations = job.violations();
    if (seed % kRepeated == 0) {
      Job again(seed, ranks, false);
      again.run();
      if (again.trace() != job.trace()) violations["nondeterminism"] = "a second run differs";
    }
    const std::lock_guard lock(mutex_);
    ++seeds_;
    large_ += job.scenario().layout.ranks > pycoll::pattern::kFewRanks;
    continued_ += job.recovery() > 0;
    slowest_ = std::max(slowest_, job.recovery());
    trace_ += job.trace();
    for (const auto& [kind, text] : violations)
      if (++counts_[kind] <= kShown)
        std::puts(pycoll::concat("seed ", seed, ": ", kind, ": ", text, " (", job.scenario().describe(), ")").c_str());
  }

  int report(double seconds) const {
    std::printf("%d seeds in %.1f s, %d of more than 16 ranks; %d continued, the slowest after %.1f s; trace %016llx\n",
                seeds_, seconds, large_, continued_, slowest_, static_cast<unsigned long long>(trace_));
    for (const auto& [kind, count] : counts_) std::printf("FOUND %s: %d seeds\n", kind.c_str(), count);
    return !counts_.empty();
  }

 private:
  std::mutex mutex_;
  int seeds_ = 0, large_ = 0, continued_ = 0;
  double slowest_ = 0;
  uint64_t trace_ = 0;
  std::map<std::string, int> counts_;
};

}  // namespace

int main(int argc, char** argv) {
  std::map<std::string, uint64_t> options{{"--seeds", 10'000},
                                          {"--first", 1},
                                          {"--ranks", 0},
                                          {"--replay", 0},
                                          {"--threads", std::max(1u, std::thread::hardware_concurrency())}};
  for (int i = 1; i < argc; i += 2) {
    const std::string_view name = argv[i], text = i + 1 < argc ? argv[i + 1] : "";
    uint64_t value = 0;
    const bool is_number =
        std::from_chars(text.data(), text.data() + text.size(), value).ptr == text.data() + text.size();
    if (!options.contains(argv[i]) || !is_number || value < (name == "--ranks" ? 3 : 1))
      return std::fputs(kUsage, stderr), name == "--help" ? 0 : 2;
    options[argv[i]] = value;
  }
  const uint64_t replay = options["--replay"], end = replay ? replay + 1 : options["--first"] + options["--seeds"];
  const int ranks = int(options["--ranks"]);
  const double begin = pycoll::Deadline::now();
  std::atomic<uint64_t> next = replay ? replay : options["--first"];
  Campaign campaign;
  std::vector<std::thread> threads;
  while (threads.size() < options["--threads"])
    threads.emplace_back([&] {
      for (uint64_t seed; (seed = next++) < end;) campaign.run(seed, ranks, replay);
    });
  for (std::thread& thread : threads) thread.join();
  return campaign.report(pycoll::Deadline::now() - begin);
}

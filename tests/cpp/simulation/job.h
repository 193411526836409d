// Runs one seed, and checks it against what really happened.
#pragma once
#include "rank.h"

namespace simulation {

class Job final : Clock::Target, Rank::Observer {
 public:
  // After the last fault has begun or ended, a quorum completes a step within so many seconds.
  static constexpr double kBound = 20;

  Job(uint64_t seed, int ranks, bool verbose);

  void run();
  const Scenario& scenario() const { return scenario_; }
  uint64_t trace() const { return clock_.trace(); }
  // The first of each kind.
  const std::map<std::string, std::string>& violations() const { return violations_; }
  // Seconds from the last change to the next step; 0 if none followed.
  double recovery() const { return recovery_; }

 private:
  enum Moment { begin, end, after_kill, moments };

  void fire(int subject) override;
  void on_step(const Rank& rank, double began) override;
  void on_generation(const Rank& rank) override;
  void on_health(const Rank& rank, int peer) override;
  void on_exit(const Rank& rank, const char* why) override;

  Fate fate(int from, int to) const;
  bool has_only_provable_kills() const;
  bool must_keep_all() const;
  bool has_majority() const;
  void check_progress();
  void violate(const char* kind, const std::string& text);

  Clock clock_;
  Random random_;
  const Scenario scenario_;
  Network network_;
  std::deque<Rank> ranks_;
  double start_ = kNever, recovery_ = 0;
  std::map<std::string, std::string> violations_;
};

}  // namespace simulation

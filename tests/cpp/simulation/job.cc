#include "job.h"

#include <algorithm>

namespace simulation {

Job::Job(uint64_t seed, int ranks, bool verbose)
    : clock_(verbose),
      random_{Random{seed}.next()},
      scenario_(random_, ranks),
      network_(clock_, random_, scenario_.layout, [this](int from, int to) { return fate(from, to); }) {
  for (int rank = 0; rank < scenario_.layout.ranks; ++rank)
    ranks_.emplace_back(Rank::World{clock_, random_, network_, scenario_, *this}, rank);
}

void Job::run() {
  const auto is_joining = [this](const Rank& rank) {
    return std::ranges::any_of(
        ranks_, [&](const Rank& peer) { return rank.health(peer.rank()).state == liveness::PeerState::joining; });
  };
  do {
    for (const double limit = clock_.now() + 0.5; clock_.step(limit);) continue;
    if (clock_.now() > kBound) return violate("stall", "the job does not start");
  } while (std::ranges::any_of(ranks_, is_joining));
  start_ = clock_.now();
  for (Rank& rank : ranks_) rank.start();
  for (int i = 0; const Fault& fault : scenario_.faults) {
    clock_.at(start_ + fault.begin, *this, moments * i + begin);
    clock_.at(start_ + fault.end, *this, moments * i++ + end);
  }
  // A lasting partition stays long enough for a second group to form.
  const bool lasts = std::ranges::count(scenario_.faults, kNever, &Fault::end);
  const double changed = start_ + scenario_.last_change, earliest = changed + (lasts ? 6 : 0.5);
  while ((recovery_ == 0 || clock_.now() < earliest) && clock_.step(changed + kBound)) continue;
  if (recovery_ == 0) check_progress();
}

// ---- Faults

Fate Job::fate(int from, int to) const {
  for (const Fault& fault : scenario_.faults)
    if (clock_.now() >= start_ + fault.begin && clock_.now() < start_ + fault.end && fault.cuts(from, to))
      return fault.fate;
  return Fate::pass;
}

void Job::fire(int subject) {
  const Fault& fault = scenario_.faults[size_t(subject / moments)];
  const int moment = subject % moments, host = scenario_.layout.host_of(fault.rank);
  if (moment == after_kill) {
    for (const Rank& rank : ranks_)
      if (rank.is_running() && rank.health(fault.rank).reached && !rank.health(fault.rank).has_ended())
        violate("late detection", concat("rank ", rank.rank(), " does not know that rank ", fault.rank, " is dead"));
    return;
  }
  if (moment == begin)
    clock_.log(fault.describe());
  else
    clock_.log("fault ", subject / moments, " ends");
  switch (fault.kind) {
    case Fault::Kind::kill:
      if (moment == begin) return ranks_[size_t(fault.rank)].pause();
      if (has_only_provable_kills() && scenario_.faults.size() == 1 && scenario_.layout.latency <= 1e-3)
        clock_.at(clock_.now() + 0.1, *this, subject - end + after_kill);
      if (network_.is_alive(fault.rank)) network_.exit(fault.rank);
      return;
    case Fault::Kind::pause:
      for (Rank& rank : ranks_)
        if (scenario_.layout.is_near(rank.rank(), fault.rank)) moment == begin ? rank.pause() : rank.resume();
      return;
    case Fault::Kind::no_descriptors: return ranks_[size_t(fault.rank)].set_starved(moment == begin);
    case Fault::Kind::reset: return moment == begin ? network_.sever(host, fault.share, Socket::End::reset) : void();
    case Fault::Kind::proxy_restart: return moment == begin ? network_.sever(host, 1, Socket::End::fin) : void();
    case Fault::Kind::forget: return moment == begin ? network_.forget(host, fault.share, fault.fate) : void();
    case Fault::Kind::cut: return;
  }
}

// ---- Checks

void Job::violate(const char* kind, const std::string& text) {
  if (violations_.try_emplace(kind, text).second) clock_.log(kind, ": ", text);
}

void Job::on_step(const Rank&, double began) {
  const double changed = start_ + scenario_.last_change;
  if (began > changed && recovery_ == 0) recovery_ = clock_.now() - changed;
}

void Job::on_generation(const Rank& rank) {
  const int generation = rank.generation();
  const std::vector<int>& members = rank.members(generation);
  clock_.log("rank ", rank.rank(), " continues with ", members.size(), " ranks in generation ", generation);
  for (const Rank& other : ranks_)
    if (other.is_alive() && other.generation() >= generation && other.members(generation) != members)
      violate("split brain", concat("ranks ", rank.rank(), " and ", other.rank(), " continue in different groups"));
  if (members.size() < ranks_.size() && must_keep_all()) violate("needless removal", "the outage was short");
}

void Job::on_health(const Rank& rank, int peer) {
  constexpr const char* kStates[] = {"unmet",       "joining",  "alive", "reconnecting", "suspected",
                                     "unreachable", "detached", "left",  "dead"};
  clock_.log("rank ", rank.rank(), " sees rank ", peer, " as ", kStates[size_t(rank.health(peer).state)]);
  if (rank.health(peer).has_ended() && network_.is_alive(peer))
    violate("false death", concat("rank ", rank.rank(), " counts rank ", peer, " as dead"));
}

void Job::on_exit(const Rank& rank, const char* why) {
  clock_.log("rank ", rank.rank(), " exits with ", why);
  const bool is_over = std::ranges::none_of(ranks_, &Rank::is_alive);
  if (scenario_.continues ? is_over && !scenario_.has(Fault::Kind::kill) : must_keep_all())
    violate("needless end", concat("rank ", rank.rank(), " raised ", why));
}

bool Job::has_only_provable_kills() const {
  const Network::Layout& layout = scenario_.layout;
  return layout.nat < 0 && layout.proxy < 0 && layout.loss == 0 &&
         std::ranges::count(scenario_.faults, Fault::Kind::kill, &Fault::kind) == std::ssize(scenario_.faults);
}

// A default job outlasts every outage that heals, and a fault-tolerant one a single short fault.
bool Job::must_keep_all() const {
  if (scenario_.has(Fault::Kind::kill) || scenario_.has(Fault::Kind::proxy_restart)) return false;
  const Fault& first = scenario_.faults.front();
  return !scenario_.continues ||
         (scenario_.faults.size() == 1 && first.end - first.begin < liveness::timers::kFaultTolerant / 2);
}

// Of the latest generation. At most one cut lasts, so a largest connected set lacks one of its two sides.
bool Job::has_majority() const {
  const Rank& latest = *std::ranges::max_element(ranks_, {}, &Rank::generation);
  const std::vector<int>& members = latest.members(latest.generation());
  const auto lasting = std::ranges::find(scenario_.faults, kNever, &Fault::end);
  const bool is_cut = lasting != scenario_.faults.end() && lasting->kind == Fault::Kind::cut;
  for (const auto side : {&Fault::from, &Fault::to}) {
    int64_t lead = 0;
    bool knows = false;  // Ranks that were cut off before the decision cannot know that they are its majority.
    for (const int rank : members) {
      const bool is_in =
          ranks_[size_t(rank)].is_running() && !(is_cut && ((*lasting).*side)[size_t(scenario_.layout.host_of(rank))]);
      knows |= is_in && ranks_[size_t(rank)].generation() == latest.generation();
      lead += (2 * scenario_.weights[size_t(rank)] + (rank == members.front())) * (is_in ? 1 : -1);
    }
    if (lead > 0 && knows) return true;
  }
  return false;
}

void Job::check_progress() {
  if (std::ranges::none_of(ranks_, &Rank::is_alive)) return;
  if (has_only_provable_kills() ||
      (scenario_.continues ? has_majority() : std::ranges::all_of(ranks_, &Rank::is_alive)))
    violate("stall", concat("no step within ", kBound, " s"));
}

}  // namespace simulation

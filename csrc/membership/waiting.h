// The times of an agreement: when a rank counts as silent, how long a network may take to heal, and when this rank
// gives up. Nothing here reads a clock or communicates. Times are in seconds.
#pragma once
#include <map>
#include <optional>
#include <vector>

#include "liveness/health.h"
#include "liveness/timers.h"
#include "membership/consensus.h"

namespace pycoll::elastic {

using liveness::Sight;

class Waiting {
 public:
  // healing: how long a silence may last before it is taken to be for good.
  Waiting(int size, double healing) : healing_(healing), came_(size) {}

  void note_arrival(int rank) { came_.insert(rank); }
  void note_arrivals(const RankBits& ranks) { came_ |= ranks; }
  const RankBits& came() const { return came_; }
  // The deadline has passed: whoever has not come counts as silent, and healing is waited for no longer.
  void expire() { expired_ = true; }
  bool has_expired() const { return expired_; }

  // Those who have not come, although this rank's deadline or another's has passed.
  RankBits too_late(const Consensus& consensus, const std::vector<Sight>& sights) const;
  // Tells the consensus what is seen of each rank. To be called every few milliseconds.
  void look(Consensus& consensus, const std::vector<Sight>& sights, double now);
  // After look(), with the same arguments: true if this rank has no quorum, and waiting will not bring one.
  bool gives_up(const Consensus& consensus, const std::vector<Sight>& sights, double now) const;

 private:
  struct Seen {
    uint32_t version = 0;
    double since = 0;
  };

  void report(Consensus& consensus, const std::vector<Sight>& sights) const;

  double healing_;
  RankBits came_;
  bool expired_ = false;
  double contested_since_ = liveness::kNever;
  std::optional<double> cut_off_since_;
  std::optional<double> back_since_;  // when a quorum came back
  std::map<int, Seen> seen_;          // of each report
};

}  // namespace pycoll::elastic

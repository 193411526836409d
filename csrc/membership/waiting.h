// The timeouts of an agreement: when a rank counts as silent, how long a network may take to heal, and when this rank
// gives up. Nothing here reads a clock or communicates. Times are in seconds.
#pragma once
#include <map>
#include <optional>
#include <vector>

#include "liveness/health.h"
#include "liveness/timers.h"
#include "membership/consensus.h"

namespace pycoll::elastic {

using liveness::MemberLiveness;

class Waiting {
 public:
  // Sets up the timeouts. After `healing` seconds, a silence is considered permanent.
  Waiting(int size, double healing) : healing_(healing), came_(size) {}

  void note_arrival(int rank) { came_.insert(rank); }
  void note_arrivals(const RankBits& ranks) { came_ |= ranks; }
  const RankBits& came() const { return came_; }
  // Records that the deadline has passed: absent ranks count as silent, and healing is no longer awaited.
  void expire() { expired_ = true; }
  bool has_expired() const { return expired_; }

  // Returns the ranks that have not arrived, although this rank's deadline or another's has passed.
  RankBits too_late(const Consensus& consensus, const std::vector<MemberLiveness>& sights) const;
  // Reports each rank's liveness to the consensus. Call it every few milliseconds.
  void update(Consensus& consensus, const std::vector<MemberLiveness>& sights, double now);
  // Whether this rank has no quorum, and waiting will not bring one. Call it after update(), with the same arguments.
  bool gives_up(const Consensus& consensus, const std::vector<MemberLiveness>& sights, double now) const;

 private:
  struct Seen {
    uint32_t version = 0;
    double since = 0;
  };

  void report(Consensus& consensus, const std::vector<MemberLiveness>& sights) const;

  double healing_;
  RankBits came_;
  bool expired_ = false;
  double contested_since_ = liveness::kNever;
  std::optional<double> cut_off_since_;
  std::optional<double> back_since_;  // when a quorum came back
  std::map<int, Seen> seen_;          // each report's version, and when it was first seen
};

}  // namespace pycoll::elastic

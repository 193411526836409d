// How the survivors of a failure agree on who goes on: the members of the next generation.
//
// One decree of Paxos (Lamport, "Paxos Made Simple", 2001), in which the lowest survivor proposes, whoever that is.
// docs/membership-protocol.md says what holds, and why. Nothing here communicates or waits: the owner passes on what
// others say, what he finds out about them, and sends what there is to send.
#pragma once
#include <compare>
#include <cstdint>
#include <optional>
#include <tuple>
#include <utility>
#include <vector>

#include "membership/quorum.h"

namespace pycoll::elastic {

// Of proposals, the higher one counts.
struct Ballot {
  uint32_t round = 0;  // 0: none
  int rank = -1;
  auto operator<=>(const Ballot&) const = default;
};

struct Message {
  enum class Kind : uint8_t { losses, ask, promise, offer, accept, refuse, decided };
  Kind kind;
  Ballot ballot;    // that it is about; refuse: the one that stands in its way
  Ballot accepted;  // promise: in which `members` were accepted; refuse: the one that is refused
  Ranks members;    // promise, offer, decided
  Losses losses;    // all that the sender knows
};

struct Multicast {
  RankBits to;
  Message message;
};

class Consensus {
 public:
  // Of a generation whose ranks, from 0 on, have these weights.
  Consensus(int rank, Weights weights)
      : rank_(rank), size_(int(weights.size())), weights_(std::move(weights)), survivors_(find_quorum({}, weights_)) {}
  int rank() const { return rank_; }
  const Weights& weights() const { return weights_; }

  // To be called first. The ranks agree whether somebody is lost or not.
  void begin() { consider(); }
  // What this rank finds out. dead: their machines have said that they have ended, which must be true. The report
  // replaces this rank's last one, and gets its version here.
  void find(Ranks dead, Report report);
  // Messages between two ranks arrive in the order sent, however late, unless one of the two dies.
  void hear(int from, const Message& message);
  // In this order. All news since the last call goes into one message.
  std::vector<Multicast> take_multicasts();

  // Those who go on, once that is known; this rank may not be among them.
  const std::optional<Ranks>& members() const { return members_; }
  const Losses& losses() const { return losses_; }
  // The quorum that follows from the losses; empty if there is none.
  const Ranks& survivors() const { return survivors_; }
  // As far as is known, no quorum has this rank in it.
  bool is_cut_off() const { return !members_ && cut_off_; }
  // This rank was cut off and is not any more, but some are still silent. They may be about to come back too, so it
  // proposes nothing until release().
  bool is_holding() const { return !members_ && !cut_off_ && held_; }
  void release();
  // A live rank would be excluded although its own report has arrived. Either only some links are cut, or a partition
  // is healing and the report is stale.
  bool is_contested() const;
  // While this is on, a contested quorum is not proposed.
  void defer_contested(bool defers);

  // All that decides what it will do.
  auto state() const {
    return std::tie(losses_, members_, promised_, accepted_, accepted_members_, phase_, ballot_, group_, replies_,
                    found_, proposal_, held_, defers_);
  }

 private:
  using Kind = Message::Kind;
  enum class Phase : uint8_t { idle, asking, offering };

  void learn(const Losses& losses);
  void adopt(int from, const Ranks& members);
  void consider();
  void proceed();
  bool proposes(int rank) const;
  void send(int to, Kind kind, Ballot ballot, Ballot accepted = {}, const Ranks& members = {});
  void send_to_group(Kind kind, const Ranks& members);

  int rank_, size_;
  Weights weights_;
  Losses losses_;
  Ranks survivors_;
  bool cut_off_ = false, held_ = false, defers_ = false;
  bool has_news_ = false;  // for all others
  std::optional<Ranks> members_;
  // As one who is asked.
  Ballot promised_;  // no lower one is heard
  Ballot accepted_;  // of accepted_members_
  Ranks accepted_members_;
  // As one who proposes.
  Phase phase_ = Phase::idle;
  Ballot ballot_;
  Ranks group_, replies_;  // who has to answer, and has
  Ballot found_;           // the highest that somebody has accepted before, and what
  Ranks proposal_;
  std::vector<Multicast> outgoing_;
};

}  // namespace pycoll::elastic

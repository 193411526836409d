// The consensus by which the survivors of a failure choose the members of the next generation.
//
// One decree of Paxos (Lamport, "Paxos Made Simple", 2001), in which the lowest survivor proposes, whoever that is.
// docs/internals/membership.md says what holds, and why. Nothing here communicates or waits: the owner passes in the
// others' messages and what it learns about them, and sends the resulting messages.
#pragma once
#include <compare>
#include <cstdint>
#include <optional>
#include <tuple>
#include <utility>
#include <vector>

#include "membership/quorum.h"

namespace pycoll::elastic {

// A Paxos ballot number. The proposal with the higher one wins.
struct Ballot {
  uint32_t round = 0;  // 0: none
  int rank = -1;
  auto operator<=>(const Ballot&) const = default;
};

struct Message {
  enum class Kind : uint8_t { losses, ask, promise, offer, accept, refuse, decided };
  Kind kind;
  Ballot ballot;    // the ballot concerned; in `refuse`, the higher one that was promised
  Ballot accepted;  // in `promise`, that of `members`; in `refuse`, the refused one
  Ranks members;    // in `promise`, `offer` and `decided`
  Losses losses;    // all that the sender knows
};

struct Multicast {
  RankBits to;
  Message message;
};

class Consensus {
 public:
  // Sets up the consensus of a generation whose ranks, from 0 on, have these weights.
  Consensus(int rank, Weights weights)
      : rank_(rank), size_(int(weights.size())), weights_(std::move(weights)), survivors_(find_quorum({}, weights_)) {}
  int rank() const { return rank_; }
  const Weights& weights() const { return weights_; }

  // Starts the protocol, and must be called first. The ranks agree whether or not somebody is lost.
  void begin() { consider(); }
  // Records this rank's own observations. `dead` must hold only ranks whose hosts have confirmed their end. The report
  // replaces this rank's last one, and gets its version here.
  void find(Ranks dead, Report report);
  // Handles a message. Messages between two ranks arrive in the order sent, however late, unless one of the two dies.
  void on_received(int from, const Message& message);
  // Returns the messages to send, in order. All updates since the last call go into one message.
  std::vector<Multicast> take_multicasts();

  // Returns the ranks that continue, once decided. This rank may not be among them.
  const std::optional<Ranks>& members() const { return members_; }
  const Losses& losses() const { return losses_; }
  // Returns the quorum that follows from the losses; empty if there is none.
  const Ranks& survivors() const { return survivors_; }
  // Whether no quorum includes this rank, as far as is known.
  bool is_cut_off() const { return !members_ && cut_off_; }
  // Whether this rank has regained a quorum while some are still silent. They may be about to return too, so it
  // proposes nothing until release().
  bool is_holding() const { return !members_ && !cut_off_ && held_; }
  void release();
  // Whether a live rank would be excluded although its own report has arrived. Either only some links are cut, or a
  // partition is healing and the report is stale.
  bool is_contested() const;
  // Sets whether proposals of a contested quorum are put off.
  void defer_contested(bool defers);

  // Returns all the state that determines its behaviour.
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
  bool has_news_ = false;  // There is an update for all other ranks.
  std::optional<Ranks> members_;
  // The acceptor's state.
  Ballot promised_;  // Lower ballots are refused.
  Ballot accepted_;  // the ballot of accepted_members_
  Ranks accepted_members_;
  // The proposer's state.
  Phase phase_ = Phase::idle;
  Ballot ballot_;
  Ranks group_, replies_;  // the ranks that have to answer, and those that have
  Ballot found_;           // the highest ballot accepted before, whose value is proposal_
  Ranks proposal_;
  std::vector<Multicast> outgoing_;
};

}  // namespace pycoll::elastic

// What the ranks of a group on several nodes know of each other's life: those of the same node see it, the others hear
// it over the link, or ask. In a wide group, one of many ranks on a sparse link, nobody tells or asks all: a failure
// passes from neighbour to neighbour, and the rest is found out by who waits for a rank.
#pragma once
#include <atomic>
#include <memory>
#include <vector>

#include "core/deadline.h"
#include "transport/link.h"
#include "transport/peers.h"

namespace pycoll {

class RemotePeers final : public Peers {
 public:
  // Member i has addresses[i]. `node`: what the ranks of this node know of each other, or null.
  RemotePeers(Link& link, int rank, std::vector<Member> members, std::vector<LinkAddress> addresses,
              std::shared_ptr<Peers> node);
  ~RemotePeers() override;

  std::string status(int rank) const override;
  std::string current() const override { return node_ ? node_->current() : Peers::current(); }
  bool in_collective() const override { return node_ ? node_->in_collective() : Peers::in_collective(); }
  std::optional<uint32_t> started(int rank) const override;
  void agree(const Signature& signature) override {
    agreed_ = signature;
    operations_ = started(rank()).value_or(0);
  }
  void announce(const Failure& failure) override;
  void leave() override;
  void check(const std::vector<int>& awaited, const std::function<bool()>& ready) override;
  [[noreturn]] void expire(const std::vector<int>& awaited) override;
  bool stopped(int rank) const override;
  bool has_closed(int rank) const override {
    return has_left(rank) || (on_this_node(rank) && node_->has_left(node_rank_[size_t(rank)]));
  }
  Life life(int rank) override;
  double silence(int rank) override;
  void set_patience(const Patience& patience) override;
  void exclude(int rank) override;
  bool is_excluded() const override { return excluded_; }

  const LinkAddress& address(int rank) const { return addresses_[size_t(rank)]; }
  // The member that has this rank in the link; null if none has.
  const Member* find_member(int link_rank) const;
  // Also if only this node knows so far.
  bool has_failed() const { return failed() || (node_ && node_->failed()); }
  // The link has said that the rank has ended, or that it is silent for so many seconds. It may be heard again by now.
  [[noreturn]] void lose(int rank, double silence = 0);
  // The rank lives, but a connection with it is lost.
  [[noreturn]] void disconnect(int rank, const std::string& why) {
    fail(end_of(rank, concat("is cut off: a connection with it broke (", why, ")")));
  }
  // Whether messages that a rank sent before its end may still come. Where that is not known, they get a moment.
  enum class Coming { no, yes, unknown };
  void set_coming(std::function<Coming(int)> coming) { coming_ = std::move(coming); }
  // Whether some rank of another node has ended.
  bool has_lost() const { return !link_.is_calm() && first_gone() >= 0; }
  // Something has come from the rank.
  void heard(int rank);

  // After a failure: tells the others, once, that this rank receives nothing more of what was under way.
  void announce_abandoned();
  bool has_abandoned(int rank) const;
  bool has_died(int rank) { return link_.look_at(address(rank).rank, question_to(rank)) == Life::gone; }

  // For the link, on any thread: what a peer tells, and what one that asks is told.
  void hear(const Note& note);
  void answer(Note& note) const;
  // Of a wide group, and only at the first call: the neighbours to which this rank passes a failure on.
  std::vector<LinkAddress> take_relays();

 private:
  // What a rank on another host said of itself.
  struct Word {
    bool left = false, went_on = false, abandoned = false, asked_to_confirm = false;
    Deadline::Clock::time_point since;  // it has left, or something has last come from it
    std::string status;
    std::optional<uint32_t> started;  // null until it answers
  };

  bool on_this_node(int rank) const { return node_rank_[size_t(rank)] >= 0; }
  // Whether this rank tells or asks that one what it tells or asks all.
  bool is_in_touch(int rank) const { return !wide_ || link_.has_met(address(rank).rank); }
  std::vector<int> node_ranks(const std::vector<int>& ranks) const;
  void check_node(const std::vector<int>& awaited, const std::function<bool()>& ready);
  bool ask_witness_or_excuse(int rank);
  // Whether `rank` tells `other` in any case that it leaves.
  bool is_witness_of(int rank, int other) const;
  bool is_coming(int rank);
  bool awaits_leave(int rank);
  bool is_past_patience(double silence);
  bool has_quorum();
  void look_at(int rank, const std::function<bool()>& ready, bool needed = true);
  void look_at_others(bool names_peers, const std::function<bool()>& ready);
  bool has_left(int rank) const override;
  int departed(const std::vector<int>& awaited);
  int first_gone() const;
  Note question_to(int rank) const;
  void tell_others(Note& note);
  void ask_all();
  bool is_behind(int rank) const;
  std::vector<int> behind();

  Link& link_;
  const std::vector<LinkAddress> addresses_;
  const std::shared_ptr<Peers> node_;
  const bool wide_;
  std::vector<int> node_rank_;  // of each rank; -1: it is on another node
  int next_ = 0;                // to be looked at, where any rank is waited for
  std::function<Coming(int)> coming_ = [](int) { return Coming::unknown; };
  Signature agreed_;         // of the last operation that all have begun
  uint32_t operations_ = 0;  // that all have begun
  // Of a collective that a rank has died in: when the others are asked whether they have begun it, and whether they
  // were.
  struct Outcome {
    uint32_t operation;
    Deadline due;
    bool asked = false;
  };
  std::optional<Outcome> outcome_;
  std::atomic<double> patience_;
  std::atomic<bool> needs_quorum_{false}, excluded_{false}, relayed_{false};
  double without_quorum_ = 0;  // when this rank last heard too few to go on
  mutable std::mutex mutex_;   // of words_
  std::vector<Word> words_;
};

}  // namespace pycoll

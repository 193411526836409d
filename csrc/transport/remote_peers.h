// Connects a group's view (liveness/group_view.h) to the link and to the node's shared memory: it exchanges the group's
// notes, and turns the view's verdicts into errors. In a sparse group a failure passes from neighbour to neighbour.
#pragma once
#include <atomic>
#include <map>
#include <memory>
#include <vector>

#include "liveness/group_view.h"
#include "transport/link.h"
#include "transport/transport.h"

namespace pycoll {

class RemotePeers final : public Peers {
 public:
  // Sets up a group whose member i has addresses[i]. `node` is the shared state of this node's ranks, or null.
  RemotePeers(Link& link, int rank, std::vector<Member> members, std::vector<LinkAddress> addresses,
              std::shared_ptr<Peers> node);
  ~RemotePeers() override;

  std::string status(int rank) const override;
  std::string activity(int rank) const override;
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
  bool is_overdue(Deadline deadline) override;
  LastTransferTimes messages_moved(int rank) const override;
  double advanced(int rank, WaitBegin begin, double timeout) const override;
  void show_message(double awaited, double advanced) override;
  [[noreturn]] void expire(const std::vector<int>& awaited) override;
  bool stopped(int rank) const override;
  bool has_closed(int rank) const override {
    return has_left(rank) || (on_this_node(rank) && node_->has_left(node_rank_[size_t(rank)]));
  }
  ProcessLiveness life(int rank) override;
  double silence(int rank) override;
  std::vector<int> suspects() const override;
  void set_patience(const PeerTimeouts& patience) override;
  void exclude(int rank) override;
  bool is_excluded() const override { return excluded_; }

  const LinkAddress& address(int rank) const { return addresses_[size_t(rank)]; }
  // Returns the member that has this rank in the link, or -1.
  int member_at(int link_rank) const {
    return size_t(link_rank) < member_at_.size() ? member_at_[size_t(link_rank)] : -1;
  }
  // Returns the member that has this rank in the link, or null if there is none or it has left.
  const Member* find_member(int link_rank) const;
  // Whether the group has failed, even if only this node knows so far.
  bool has_failed() const { return failed() || (node_ && node_->failed()); }
  // Raises the failure for a rank that the transport has found dead.
  [[noreturn]] void lose(int rank);
  // Raises the failure for a live rank to which a connection was lost.
  [[noreturn]] void disconnect(int rank, const std::string& why) {
    fail(end_of(rank, concat("is cut off: a connection with it broke (", why, ")")));
  }
  // Whether messages that a rank sent before its end may still come. Where that is not known, they get a grace period.
  enum class MessagesInFlight { no, yes, unknown };
  void set_coming(std::function<MessagesInFlight(int)> coming) { coming_ = std::move(coming); }
  // Whether some rank of another node has ended without leaving.
  bool has_lost() const { return !link_.is_calm() && first_lost() >= 0; }
  // Records that something has arrived from the rank.
  void heard(int rank);
  // Records that data have arrived here or at the rank. It is thread-safe.
  void note_progress(int rank, Traffic traffic, LastTransferTimes moved);
  bool has_died(int rank) { return link_.look_at(address(rank).rank, question_to(rank)) == ProcessLiveness::gone; }

  // Takes a peer's note; answer() fills in the reply to its question. The link calls both, on any thread.
  void on_received(const Note& note);
  void answer(Note& note) const;
  // Returns the neighbours to which this rank relays a failure. It is empty except at the first call in a sparse group.
  std::vector<LinkAddress> take_relays();

 private:
  using View = liveness::GroupView;
  // The latest of the times that any thread has noted, as Deadline::now(). Of two at once, either may stay.
  class LatestTime {
   public:
    double get() const { return time_.load(std::memory_order_relaxed); }
    void note(double time) {
      if (time > get()) time_.store(time, std::memory_order_relaxed);
    }

   private:
    std::atomic<double> time_{0};
  };
  struct Messages {
    LatestTime sent, received;
  };
  struct AwaitedMessage {
    double awaited = 0, advanced = 0;

    // Returns when the message advanced, or 0 if it was first awaited long after `begin`. Ranks arrive at different
    // times, but a series of later messages must not extend a wait for ever.
    double advanced_for(double begin, double timeout) const { return awaited <= begin + timeout / 2 ? advanced : 0; }
  };
  // A member's last answer. The times are by this rank's clock, and no later than the true ones.
  struct Report {
    double asked = 0, progressed = 0, attended = 0;
    AwaitedMessage message{};
    uint32_t started = 0;
    bool is_transferring = false;
  };
  // The last round of asking all ranks for their progress.
  struct Round {
    uint32_t operation = 0;
    double asked = 0, due = 0;
    std::vector<int> members{};
  };

  bool on_this_node(int rank) const { return node_rank_[size_t(rank)] >= 0; }
  liveness::Health health(int rank) const { return link_.health(address(rank).rank); }
  // Whether the rank is among those that get this rank's notes and questions to all.
  bool is_in_touch(int rank) const { return links_ != View::Links::sparse || health(rank).is_in_touch(); }
  std::vector<int> find_node_ranks() const;
  View make_view() const;
  std::vector<int> node_ranks(const std::vector<int>& ranks) const;
  bool has_left(int rank) const override;
  liveness::MemberLiveness sight(int rank, const liveness::Health& health) const;
  bool awaits_leave(int rank);
  Note question_to(int rank) const;
  void tell_others(Note& note);
  void ask_all();

  // remote_progress.cc
  void take_report(const Note& answer);
  void write_report(Note& answer) const;
  std::optional<Report> report_of(int rank) const;
  void begin_round();
  bool is_round_over() const;

  // remote_waits.cc
  void check_node(const std::vector<int>& awaited, const std::function<bool()>& ready);
  bool is_coming(int rank);
  bool is_alone();
  std::vector<View::Observation> observe_all() const;
  std::vector<View::Observation> observe(const std::vector<int>& awaited);
  void carry_out(const View::Action& action, const std::function<bool()>& ready);
  int first_lost() const;
  void raise_known_failure() const;
  void raise_announced_failure();
  [[noreturn]] void lose_silent(int rank, double seconds);
  bool is_behind(int rank) const;
  std::vector<int> behind();

  Link& link_;
  const std::vector<LinkAddress> addresses_;
  const std::shared_ptr<Peers> node_;
  const View::Links links_;
  const std::vector<int> node_rank_;  // by rank; -1 for ranks of other nodes
  std::vector<int> member_at_;        // by rank of the link; -1 for non-members
  int next_ = 0;                      // the next rank to check in a wait for any source
  std::function<MessagesInFlight(int)> coming_ = [](int) { return MessagesInFlight::unknown; };
  Signature agreed_;         // the signature of the last operation that all have begun
  uint32_t operations_ = 0;  // how many operations all have begun
  Round round_;
  LatestTime progressed_;           // when the group's collectives last moved data, here or between other ranks
  LatestTime attended_;             // when this rank was last in a collective
  std::vector<Messages> messages_;  // by rank
  std::atomic<bool> excluded_{false}, relayed_{false};
  mutable std::mutex mutex_;  // It guards what follows. The link locks its own first, so is not called under this.
  View view_;
  std::map<int, std::string> statuses_;
  std::map<int, Report> reports_;
  AwaitedMessage message_;  // this rank's
};

}  // namespace pycoll

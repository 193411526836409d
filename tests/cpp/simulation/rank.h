// A simulated process. Each step computes, passes a message to a changing partner, and runs a barrier. The real
// GroupView ends its waits, and the real Agreement chooses who continues.
#pragma once
#include <optional>
#include <set>

#include "link.h"
#include "liveness/group_view.h"
#include "membership/agreement.h"
#include "scenario.h"

namespace simulation {

using liveness::GroupView, pycoll::elastic::Agreement, pycoll::elastic::MembershipMessageKind;

class Rank final : Clock::Target, Network::Process, Link::Owner {
 public:
  // The checker.
  struct Observer {
    virtual void on_step(const Rank& rank, double began) = 0;
    virtual void on_generation(const Rank& rank) = 0;
    virtual void on_health(const Rank& rank, int peer) = 0;
    virtual void on_exit(const Rank& rank, const char* why) = 0;

   protected:
    ~Observer() = default;
  };
  struct World {
    Clock& clock;
    Random& random;
    Network& network;
    const Scenario& scenario;
    Observer& observer;
  };

  Rank(const World& world, int rank);

  int rank() const { return rank_; }
  int generation() const { return int(groups_.size()) - 1; }
  const std::vector<int>& members(int generation) const { return groups_[size_t(generation)].members; }
  liveness::Health health(int peer) const { return link_.detector().health(peer, world_.clock.now()); }
  bool is_alive() const { return world_.network.is_alive(rank_); }
  bool is_running() const { return is_alive() && pauses_ == 0; }

  void start();
  void pause() { ++pauses_; }
  void resume();
  void set_starved(bool starved) { link_.set_starved(starved); }

 private:
  enum class Stage : uint8_t { starting, computing, waiting, agreeing };
  struct Group final : Agreement::Network {
    Group(Rank& owner, std::vector<int> ranks);
    int size() const { return int(members.size()); }
    int place_of(int rank) const;
    bool is_sparse() const { return size() > owner.world_.scenario.few; }
    void send(int to, MembershipMessageKind kind, std::string bytes) override;
    void listen_to(int place) override;
    bool has_sent(int to) override { return owner.link_.has_sent(members[size_t(to)], Link::Traffic::membership); }
    liveness::MemberLiveness look_at(int place) override;
    std::vector<int> suspects() override;

    Rank& owner;
    const int generation;
    const std::vector<int> members;
    const int own;
    GroupView view;
    std::optional<Agreement> agreement;
    bool has_failed = false;
    int step = 0, round = 0;
    std::set<int> arrived;  // the numbers of messages
  };

  void fire(int) override;
  void on_socket(int socket) override;
  void on_datagram(int from, const Message& message) override;
  bool is_reading() const override { return pauses_ == 0 && stage_ != Stage::computing; }
  void on_message(int from, const Message& message) override;
  void on_health(int peer) override;

  void run();
  void compute();
  void communicate();
  int distance() const;
  void send_round();
  void check_wait(int awaited);
  void fail(Group& group);
  void recover();
  void hear_letters();
  void agree();
  void exit(const char* why);

  const World world_;
  const int rank_;
  Link link_;
  std::deque<Group> groups_;
  Stage stage_ = Stage::starting;
  int pauses_ = 0;
  bool is_excluded_ = false, has_news_ = false;
  double due_ = kNever, post_due_ = kNever, alarm_ = kNever, began_ = 0;
  std::vector<bool> listens_to_;
  std::vector<int> ready_sockets_;  // These two wait while it is paused.
  std::vector<std::pair<int, Message>> datagrams_;
  std::vector<std::pair<int, Message>> early_, letters_;
};

}  // namespace simulation

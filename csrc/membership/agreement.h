// One rank's part in choosing the next generation: consensus, gossip and timeouts together. Nothing here reads a clock
// or communicates. Ranks are numbered by their index among the current members.
#pragma once
#include <optional>
#include <string>
#include <vector>

#include "membership/consensus.h"
#include "membership/gossip.h"
#include "membership/waiting.h"
#include "pattern/many_ranks.h"

namespace pycoll::elastic {

// The kinds of membership messages ("letters"). See docs/internals/wire.md.
enum class MembershipMessageKind : uint32_t { came, consensus, gathered, gossip };

class Agreement {
 public:
  // The interface to the transport, or to a simulator.
  struct Network {
    virtual void send(int to, MembershipMessageKind kind, std::string bytes) = 0;
    virtual void listen_to(int rank) = 0;
    // Whether all earlier letters to the rank have left.
    virtual bool has_sent(int to) = 0;
    // Returns a rank's liveness from the failure detector, which may have to connect to it.
    virtual MemberLiveness look_at(int rank) = 0;
    // Returns the ranks that the failure detector already suspects or has lost.
    virtual std::vector<int> suspects() = 0;

   protected:
    ~Network() = default;
  };

  // Sets up an agreement, with `healing` as in Waiting. More than `few` members gossip; fewer send directly.
  Agreement(int rank, Weights weights, double healing, int few = pattern::kFewRanks);

  void begin(Network& network);
  void on_received(Network& network, int from, MembershipMessageKind kind, const std::string& bytes, double now);
  // update() polls the failure detector, and report() passes the result to the consensus. Call both every
  // poll_interval(), once all letters that have arrived were handled.
  void update(Network& network, double now);
  void report(double now) { waiting_.update(consensus_, sights_, now); }
  // Sends the pending messages. Returns true if more may follow after a pause, in which updates accumulate.
  bool post(Network& network);
  void expire() { waiting_.expire(); }

  double poll_interval() const;
  bool gives_up(double now) const { return waiting_.gives_up(consensus_, sights_, now); }
  const Consensus& consensus() const { return consensus_; }
  const Waiting& waiting() const { return waiting_; }

 private:
  int size() const { return int(sights_.size()); }
  RankBits worth_a_look(double now);
  void find_detours(Network& network, double now);

  Consensus consensus_;
  Waiting waiting_;
  std::optional<Gossip> gossip_;
  std::vector<MemberLiveness> sights_;
  Ranks senders_, detours_;  // who has sent gossip, and who gets it besides the neighbours
  double first_report_ = liveness::kNever;
  int turn_ = -1;                      // the neighbour that has got the last packet
  double hearsay_ = liveness::kNever;  // when this rank first heard that somebody is suspected
};

}  // namespace pycoll::elastic

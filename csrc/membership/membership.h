// The ranks of a group that has lost some, until the next group is made: they agree on who goes on, and tell each other
// what that takes. docs/membership-protocol.md says what holds.
#pragma once
#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "core/deadline.h"
#include "membership/consensus.h"
#include "membership/gossip.h"
#include "membership/mailbox.h"
#include "membership/waiting.h"

namespace pycoll::elastic {

class Membership {
 public:
  // Of all ranks of the transport, which nothing else uses from now on. They are generation 0.
  explicit Membership(std::shared_ptr<Transport> transport);
  // The others see that this rank takes part no more.
  ~Membership() { leave(); }
  void leave() { transport_->peers().leave(); }

  // How often the members have changed.
  uint32_t generation() const { return generation_; }
  // As ranks of the transport, ascending.
  const std::vector<int>& members() const { return members_; }
  // Whether some who are not members any more may live, and not know it yet.
  bool has_strays() const { return has_strays_; }
  // Messages that came too late for what they were about.
  uint64_t dropped() const { return dropped_; }

  // The members agree on those who go on, and these are the members from then on. Whoever has not come by the deadline
  // is left out. Raises PartitionLost if the others go on without this rank, or if it has no quorum at the deadline, or
  // once the silences that keep it from one have lasted `healing` seconds.
  // optional: ranks that have no need of the agreement leave instead. If too few are there once one has, or at the
  // deadline, that is no partition, and Timeout is raised.
  void agree(Deadline deadline, double healing, bool optional = false);
  // Every member's bytes, in their order. Raises PeerFailed if one of them is lost, or has given up on this generation:
  // then it is time to agree again.
  std::vector<std::string> allgather(const std::string& mine, Deadline deadline);

 private:
  using Kind = Letter::Kind;
  // Of one generation. Ranks are counted by their places among the members.
  struct Agreement {
    uint32_t generation;
    std::vector<int> members;
    Consensus consensus;
    std::optional<Gossip> gossip{};  // among many members; few write to each other directly
    int turn = -1;                   // the neighbour that has got the last packet
    double hearsay = 0;              // when it first heard that somebody is silent
  };

  int place_of(int rank, const std::vector<int>& members) const;
  std::optional<Letter> next(double seconds);
  bool post(Agreement& agreement);
  void hear(Agreement& agreement, int from, const Letter& letter);
  void hear_late(const Letter& letter);
  Ranks worth_a_look(Agreement& agreement, double now) const;
  std::vector<Sight> look_around(const Ranks& places, const Waiting& waiting) const;
  void decide(Agreement& agreement, Deadline deadline, double healing, bool optional);
  Ranks others() const;
  std::map<int, std::string> exchange(const Ranks& to, const std::string& bytes, const Ranks& from, Deadline deadline);
  bool has_absent_left(const Waiting& waiting) const;
  [[noreturn]] void give_up(const Consensus& consensus) const;
  [[noreturn]] void begin_anew(int lost, const char* why) const;
  std::string name_of(int rank) const;

  const std::shared_ptr<Transport> transport_;
  Mailbox mailbox_;
  uint32_t generation_ = 0;
  std::vector<int> members_;
  // How these were agreed on, for members that have not heard of it.
  std::optional<Agreement> last_;
  std::deque<Letter> early_;                         // about what this rank has not come to
  std::map<int, std::deque<std::string>> gathered_;  // of each member, what was not asked for yet
  uint64_t dropped_ = 0;
  bool has_strays_ = false;
};

}  // namespace pycoll::elastic

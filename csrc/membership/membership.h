// Recovery after a group has lost ranks: the survivors agree on who continues, and exchange what the next group needs.
// docs/internals/membership.md says what holds.
#pragma once
#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "core/deadline.h"
#include "membership/agreement.h"
#include "membership/mailbox.h"

namespace pycoll::elastic {

class Membership {
 public:
  // Takes over a transport, which nothing else may use from now on. All its ranks form generation 0.
  explicit Membership(std::shared_ptr<Transport> transport);
  // Leaves the group, which the other ranks notice.
  ~Membership() { leave(); }
  void leave() { transport_->peers().leave(); }

  // Returns how often the members have changed.
  uint32_t generation() const { return generation_; }
  // Returns the members as ranks of the transport, ascending.
  const std::vector<int>& members() const { return members_; }
  // Whether some former members may be alive and not know yet that they were excluded.
  bool has_strays() const { return has_strays_; }
  // Returns how many messages were dropped because they came too late.
  uint64_t dropped() const { return dropped_; }

  // Agrees on the next generation's members. A rank that has not arrived by the deadline is left out. Raises
  // PartitionLost if the others continue without this rank, or if it has no quorum at the deadline, or once the
  // silences that keep it from one have lasted `healing` seconds.
  //
  // With `optional`, ranks that do not need the agreement leave instead. If too few are present once one has left, or
  // at the deadline, that is no partition, and Timeout is raised.
  void agree(Deadline deadline, double healing, bool optional = false);
  // Returns every member's bytes, in member order. Raises PeerFailed if one is lost or has given up on this generation,
  // after which the ranks have to agree again.
  std::vector<std::string> allgather(const std::string& mine, Deadline deadline);

 private:
  using Kind = MembershipMessage::Kind;
  // The agreement of one generation, connected to the transport.
  struct Election final : Agreement::Network {
    Election(Membership& owner, Agreement begun)
        : owner(owner), generation(owner.generation_), members(owner.members_), agreement(std::move(begun)) {}
    void send(int to, Kind kind, std::string bytes) override {
      owner.mailbox_.send(members[size_t(to)], generation, kind, std::move(bytes));
    }
    void listen_to(int place) override { owner.mailbox_.listen_to(members[size_t(place)]); }
    bool has_sent(int to) override { return owner.mailbox_.has_sent(members[size_t(to)]); }
    MemberLiveness look_at(int place) override;
    std::vector<int> suspects() override;

    Membership& owner;
    uint32_t generation;
    std::vector<int> members;
    Agreement agreement;
  };

  int place_of(int rank, const std::vector<int>& members) const;
  std::optional<MembershipMessage> next(double seconds);
  void hear_late(const MembershipMessage& letter);
  void decide(Election& election, Deadline deadline, bool optional);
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
  // The last agreement, kept to answer members that have not learned its result.
  std::optional<Election> last_;
  std::deque<MembershipMessage> early_;              // letters for a step that this rank has not reached
  std::map<int, std::deque<std::string>> gathered_;  // by member, the allgather payloads not yet consumed
  uint64_t dropped_ = 0;
  bool has_strays_ = false;
};

}  // namespace pycoll::elastic

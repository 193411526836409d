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
#include "membership/agreement.h"
#include "membership/mailbox.h"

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
  // The agreement of one generation, connected to the transport.
  struct Election final : Agreement::Network {
    Election(Membership& owner, Agreement begun)
        : owner(owner), generation(owner.generation_), members(owner.members_), agreement(std::move(begun)) {}
    void send(int to, Kind kind, std::string bytes) override {
      owner.mailbox_.send(members[size_t(to)], generation, kind, std::move(bytes));
    }
    void listen_to(int place) override { owner.mailbox_.listen_to(members[size_t(place)]); }
    bool has_sent(int to) override { return owner.mailbox_.has_sent(members[size_t(to)]); }
    Sight look_at(int place) override;
    std::vector<int> suspects() override;

    Membership& owner;
    uint32_t generation;
    std::vector<int> members;
    Agreement agreement;
  };

  int place_of(int rank, const std::vector<int>& members) const;
  std::optional<Letter> next(double seconds);
  void hear_late(const Letter& letter);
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
  // How these were agreed on, for members that have not heard of it.
  std::optional<Election> last_;
  std::deque<Letter> early_;                         // about what this rank has not come to
  std::map<int, std::deque<std::string>> gathered_;  // of each member, what was not asked for yet
  uint64_t dropped_ = 0;
  bool has_strays_ = false;
};

}  // namespace pycoll::elastic

// One rank's view of a group: whether a wait can still end, and whom to blame if not. A state machine without I/O. It
// has no deadline of its own, since its verdicts matter only to a waiting rank, which polls it.
//
// In a sparse group nobody tells or asks all. A member that finishes tells its witnesses, the ranks on either side.
#pragma once
#include <cstdlib>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include "liveness/health.h"
#include "liveness/timers.h"

namespace pycoll::liveness {

class GroupView {
 public:
  struct Member {
    int weight = 1;
    bool is_local = false;  // Shared memory has its own failure detection.
  };
  enum class Links : uint8_t {
    polled,  // Members learn of each other only by asking, as over MPI.
    full,    // Departures and deaths are announced to all members.
    sparse
  };
  // How a member has left. `went_on` means that it has also excluded this rank, and may continue in another group.
  enum class Departure : uint8_t { none, left, went_on };
  // A member's health. `in_flight` means that data it sent before it left or was lost may still arrive.
  struct Observation {
    int member;
    Health health;
    bool in_flight = false;
  };
  struct Collective {
    uint32_t number;
    bool all_have_started;
    bool has_straggler;  // A member is known not to have started it.
  };

  // ---- Events
  //
  // A member has reported its status. `started` counts its collectives.
  struct Answered {
    int member;
    Departure departure;
    std::optional<uint32_t> started{};
  };
  struct DataReceived {
    int member;
  };
  // The group's timeout has changed. With `needs_quorum`, waits fail only where enough members are left to continue.
  struct TimeoutChanged {
    double seconds;
    bool needs_quorum;
  };
  struct Waiting {
    // The awaited members, or a sample of all with from_any. A wait for a device names none.
    std::span<const int> awaited;
    bool from_any = false;
    std::optional<Collective> collective{};
    // The members' health, in rank order. Members that are missing here count as unmet.
    std::span<const Observation> observations{};
    // The group is part of a job whose majority this rank hears, and which is going to wait for it.
    bool hears_job_majority = false;
    // All other members have left, and all their data have arrived.
    bool is_alone = false;
  };

  struct Action {
    enum class Kind : uint8_t {
      probe,    // Tell the failure detector that the member is awaited.
      ask,      // Ask the member about `subject`.
      ask_all,  // Ask all how many collectives they have started.
      // The wait fails because of the member, unless it has just completed.
      fail_dead,
      fail_left,
      fail_silent
    };
    Kind kind;
    int member = -1, subject = -1;
    double silence = 0;
  };

  GroupView(int rank, const std::vector<Member>& members, Links links, double timeout);

  void handle(const Answered& event, double now);
  void handle(const DataReceived& event, double now) { at(event.member).heard = now; }
  void handle(const TimeoutChanged& event, double) { timeout_ = event; }
  void handle(const Waiting& event, double now);
  std::vector<Action> take_actions() { return std::exchange(actions_, {}); }

  double timeout() const { return timeout_.seconds; }
  bool has_left(int member) const { return at(member).departure != Departure::none; }
  bool have_all_left() const { return departed_ == size() - 1; }
  // Whether the member left so recently that its data may still arrive, for transports that cannot tell.
  bool has_just_left(int member, double now) const {
    return has_left(member) && now - at(member).heard <= timers::kLastMessages;
  }
  std::optional<uint32_t> started(int member) const { return at(member).started; }
  void forget_started(int member) { at(member).started.reset(); }
  bool is_witness_of(int member, int other) const {
    return other == (member + 1) % size() || member == (other + 1) % size();
  }
  MemberLiveness sight(int member, const Health& health) const;
  // Returns the member that was lost first, since others may only have exited because of it, or -1 if none is lost.
  int first_lost(std::span<const Observation> observations) const;

 private:
  struct Record : Member {
    Departure departure = Departure::none;
    std::optional<uint32_t> started{};  // It is unknown until the member, or its witness, answers.
    double heard = 0;
  };
  // The grace period of a collective during which a member was lost.
  struct Outcome {
    uint32_t collective;
    double due;
    bool has_asked = false;
  };

  int size() const { return int(members_.size()); }
  const Record& at(int member) const { return members_[size_t(member)]; }
  Record& at(int member) { return members_[size_t(member)]; }
  static Observation find(const Waiting& wait, int member);
  bool has_quorum(const Waiting& wait, double now);
  void check_silence(const Observation& seen, double now);
  void check_awaited(const Waiting& wait, int member, double now);
  void check_collective(const Waiting& wait, double now);
  void check_departures(const Waiting& wait);
  bool may_have_finished(const Waiting& wait, const Observation& seen, double now);

  const int rank_;
  const Links links_;
  std::vector<Record> members_;
  int departed_ = 0;
  TimeoutChanged timeout_;
  double without_quorum_ = -kNever;  // when this rank last heard too few to continue
  double sampled_ = -kNever;         // when it last added a member to its sample
  std::optional<Outcome> outcome_;
  std::vector<Action> actions_;
};

}  // namespace pycoll::liveness

// The control channel between the processes of a job: it carries liveness, status and failures, but no data. All groups
// of a process share one link, over TCP or MPI.
#pragma once
#include <atomic>
#include <cstdint>
#include <map>
#include <mutex>
#include <string>
#include <vector>

#include "core/deadline.h"
#include "core/failure.h"
#include "liveness/detector.h"
#include "trace/silences.h"
#include "transport/process.h"

namespace pycoll {

class RemotePeers;

// A control message about one group. See docs/internals/wire.md.
struct Note {
  enum class Kind : uint32_t { question, answer, failure, excluded = 4 };
  // The value of `left` for a receiver that was given up: the sender may have continued in another group, and so lives.
  static constexpr uint32_t kWentOn = 2;

  Kind kind;
  uint32_t inbox;     // the group, as the receiver numbers it
  uint32_t reply_to;  // in a question: the group, as the sender numbers it
  int32_t member;     // the rank in the group that is asked, or answers
  uint32_t left;      // in an answer: 1 or kWentOn if the member has left the group
  uint32_t started;   // in an answer: how many collectives the member has begun
  char status[224];   // in an answer: the member's last call
  double asked;       // when the question was asked, by its sender's clock; 0 in an answer without the next fields
  // These are ages in milliseconds.
  uint32_t progressed, attended;               // since a collective last advanced; since the member was in one
  uint32_t message_awaited, message_advanced;  // since its last active message was first awaited; last advanced
  uint64_t is_transferring;                    // The member's process is moving data for some operation.
  FailureRecord failure;
};
static_assert(sizeof(Note) == 280 + sizeof(FailureRecord));

// The address of a group member on the link.
struct LinkAddress {
  int rank;        // its rank in the link
  uint32_t inbox;  // its own number for the group
};

// The abstract control channel of a process. Each process receives a group's notes under a number of its own, the
// group's inbox.
class Link {
 public:
  using ProcessLiveness = pycoll::ProcessLiveness;

  Link(int rank, int size, liveness::Timeouts timeouts)
      : detector_(rank, size, timeouts), size_(size), rank_(rank), timeouts_(timeouts) {}
  Link(const Link&) = delete;
  Link& operator=(const Link&) = delete;
  virtual ~Link();

  int rank() const { return rank_; }
  int size() const { return size_; }
  const liveness::Timeouts& timeouts() const { return timeouts_; }
  // Whether a rank's death or departure is reported as soon as it happens. Otherwise ranks have to poll each other.
  virtual bool hears_at_once() const { return false; }

  virtual uint32_t new_inbox();
  // Delivers the inbox's notes to `peers`, or closes the inbox if that is null.
  void serve(uint32_t inbox, RemotePeers* peers);
  // Registers the process of a rank. A pid of 0 means that the rank is on another host.
  virtual void introduce(int rank, ProcessId process) = 0;

  virtual void tell(int rank, const Note& note) = 0;
  // Waits briefly until all notes have been sent.
  virtual void flush() = 0;
  // Returns a rank's liveness, and periodically sends `question` to one on another host. `silent` means suspected.
  virtual ProcessLiveness look_at(int rank, const Note& question) = 0;
  // Returns the address that failed and the likely cause if the rank cannot be reached, otherwise "".
  virtual std::string trouble(int) { return ""; }
  // Records that something has arrived from the rank, which proves it alive.
  virtual void heard(int rank) = 0;
  // Receives pending notes, for links that have no thread to do so.
  virtual void poll() = 0;

  // ---- Queries of the failure detector.
  bool is_calm() const { return calm_; }
  liveness::Health health(int rank);
  // Returns the health of every rank that has been contacted.
  std::vector<std::pair<int, liveness::Health>> healths();
  bool hears_majority_beyond(int ranks);

  // Stops waiting for the rank until it is in a new group with this one.
  void give_up(int rank);
  void take_back(int rank);
  // Records that a group that has failed is being closed.
  void note_failed_group() { failed_group_ = true; }

 protected:
  // Passes an event to the failure detector and runs the resulting actions. All protected methods need the mutex held.
  template <class Event>
  void detect(const Event& event) {
    detector_.handle(event, Deadline::now());
    run_actions();
  }
  virtual void carry_out(const liveness::Detector::Action&) {}
  virtual bool is_transferring() const { return false; }
  liveness::Health health_of(int rank) const { return detector_.health(rank, Deadline::now()); }
  ProcessLiveness life_of(int rank) const;
  // Rate-limits questions to a rank: returns true at most once every timers::kQuestion.
  bool take_turn_to_ask(int rank);
  // Delivers a note to its group. Returns true if `answer` is to be sent back.
  bool take(const Note& note, Note& answer);
  // Returns the ranks to which the group's failure is to be relayed now.
  std::vector<LinkAddress> take_relays(uint32_t inbox);
  bool has_given_up(int rank) const { return detector_.is_excluded(rank); }
  bool has_seen_failure() const { return failed_group_; }
  // Adjusts `note.left` before the note is sent to a rank that was given up.
  void amend(Note& note, int rank) const {
    if (note.left && has_given_up(rank)) note.left = Note::kWentOn;
  }

  std::mutex mutex_;  // It guards what follows, and the state of derived classes.
  liveness::Detector detector_;
  uint32_t last_inbox_ = 0;
  std::atomic<int> size_;

 private:
  struct Inbox {
    RemotePeers* peers = nullptr;  // null while the group is being made
    std::vector<Note> early{};     // the notes that arrived before that
  };

  void run_actions();
  // Reports the start or end of a rank's silence to the log and the monitor.
  void report_silence(int rank);
  void report_end_of_silence(int rank, trace::Silence::State outcome);

  const int rank_;
  const liveness::Timeouts timeouts_;
  std::atomic<bool> failed_group_{false}, calm_{true};
  std::map<int, int> reported_;  // world rank by link rank, of those reported as silent
  std::map<int, double> next_question_;
  std::map<uint32_t, Inbox> inboxes_;
};

}  // namespace pycoll

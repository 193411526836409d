// What the processes of a job tell each other beside the data: who lives, what each is doing, what has failed. All
// groups of a process share one link, whatever it is made of.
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

// What one process tells another about a group. See docs/wire.md.
struct Note {
  enum class Kind : uint32_t { question, answer, failure, excluded = 4 };
  // Said to a rank that was given up in place of 1: the sender may have gone on in another group, so it is not dead.
  static constexpr uint32_t kWentOn = 2;

  Kind kind;
  uint32_t inbox;     // the group, as the receiver numbers it
  uint32_t reply_to;  // of a question: the group, as the sender numbers it
  int32_t member;     // the rank in the group that is asked, or answers
  uint32_t left;      // of an answer: 1 or kWentOn if it takes part in the group no more
  uint32_t started;   // of an answer: how many collective operations it has begun
  char status[224];   // of an answer: what it last called
  double asked;       // when the question was asked, by its sender's clock; 0 in an answer without the next fields
  // These are ages in milliseconds.
  uint32_t progressed, attended;               // as far as it knows, a collective advanced; it was last in one
  uint32_t message_awaited, message_advanced;  // of the message that advanced last while it waited for it
  uint64_t is_transferring;                    // Its process is moving data, of whatever operation.
  FailureRecord failure;
};
static_assert(sizeof(Note) == 280 + sizeof(FailureRecord));

// A rank of a group, as the link reaches it.
struct LinkAddress {
  int rank;        // of the link
  uint32_t inbox;  // its own number for the group
};

// Each process receives a group's messages under a number of its own, the group's inbox.
class Link {
 public:
  using Life = pycoll::Life;

  Link(int rank, int size, liveness::Timeouts timeouts)
      : detector_(rank, size, timeouts), size_(size), rank_(rank), timeouts_(timeouts) {}
  Link(const Link&) = delete;
  Link& operator=(const Link&) = delete;
  virtual ~Link();

  int rank() const { return rank_; }
  int size() const { return size_; }
  const liveness::Timeouts& timeouts() const { return timeouts_; }
  // Whether a rank's end, and its leaving, are known here as soon as they happen; else ranks have to ask.
  virtual bool hears_at_once() const { return false; }

  virtual uint32_t new_inbox();
  // Who hears what is told to the inbox; null: nobody any more.
  void serve(uint32_t inbox, RemotePeers* peers);
  // The process of a rank on this host; pid 0: the rank is on another.
  virtual void introduce(int rank, ProcessId process) = 0;

  virtual void tell(int rank, const Note& note) = 0;
  // Until what was told is on its way; not for long.
  virtual void flush() = 0;
  // What is known of the rank. One on another host is asked the question, now and then. silent: it is suspected.
  virtual Life look_at(int rank, const Note& question) = 0;
  // The address that was tried in vain and the likely cause, if something keeps bytes from the rank; else "".
  virtual std::string trouble(int) { return ""; }
  // It is alive: something has come from it.
  virtual void heard(int rank) = 0;
  // Takes what others have told, where no thread of the link's does.
  virtual void poll() = 0;

  // ---- As the failure detector has them.
  bool is_calm() const { return calm_; }
  liveness::Health health(int rank);
  // Of all ranks but the unmet.
  std::vector<std::pair<int, liveness::Health>> healths();
  bool hears_majority_beyond(int ranks);

  // Nothing waits for the rank any more, until it is in a new group with this one.
  void give_up(int rank);
  void take_back(int rank);
  // A group that has failed is being closed.
  void note_failed_group() { failed_group_ = true; }

 protected:
  // These want the mutex held. Passes an event to the failure detector, and carries out what follows.
  template <class Event>
  void detect(const Event& event) {
    detector_.handle(event, Deadline::now());
    run_actions();
  }
  virtual void carry_out(const liveness::Detector::Action&) {}
  virtual bool is_transferring() const { return false; }
  liveness::Health health_of(int rank) const { return detector_.health(rank, Deadline::now()); }
  Life life_of(int rank) const;
  // True at most once every timers::kQuestion.
  bool take_turn_to_ask(int rank);
  // Gives a note to its group; true if `answer` is to be sent back.
  bool take(const Note& note, Note& answer);
  // Those to whom the group's failure is to be passed on now.
  std::vector<LinkAddress> take_relays(uint32_t inbox);
  bool has_given_up(int rank) const { return detector_.is_excluded(rank); }
  bool has_seen_failure() const { return failed_group_; }
  // Before the note goes to that rank.
  void amend(Note& note, int rank) const {
    if (note.left && has_given_up(rank)) note.left = Note::kWentOn;
  }

  std::mutex mutex_;  // of what follows, and of what a link derived from this has
  liveness::Detector detector_;
  uint32_t last_inbox_ = 0;
  std::atomic<int> size_;

 private:
  struct Inbox {
    RemotePeers* peers = nullptr;  // null while the group is being made
    std::vector<Note> early{};     // what has come meanwhile
  };

  void run_actions();
  // For the log and the monitor.
  void report_silence(int rank);
  void report_end_of_silence(int rank, trace::Silence::State how);

  const int rank_;
  const liveness::Timeouts timeouts_;
  std::atomic<bool> failed_group_{false}, calm_{true};
  std::map<int, int> reported_;  // the numbers in the job of those whose silence has been reported
  std::map<int, double> next_question_;
  std::map<uint32_t, Inbox> inboxes_;
};

}  // namespace pycoll

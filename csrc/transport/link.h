// What the processes of a job tell each other beside the data: who lives, what each is doing, what has failed. All
// groups of a process share one link, whatever it is made of.
#pragma once
#include <atomic>
#include <cstdint>
#include <map>
#include <mutex>
#include <set>
#include <string>
#include <vector>

#include "core/failure.h"
#include "trace/silences.h"
#include "transport/process.h"

namespace pycoll {

class RemotePeers;

// What one process tells another about a group. See docs/wire.md.
struct Note {
  enum class Kind : uint32_t { question, answer, failure, abandoned, excluded };
  // Said to a rank that was given up in place of 1: the sender may have gone on in another group, so it is not dead.
  static constexpr uint32_t kWentOn = 2;

  Kind kind;
  uint32_t inbox;     // the group, as the receiver numbers it
  uint32_t reply_to;  // of a question: the group, as the sender numbers it
  int32_t member;     // the rank in the group that is asked, or answers, or has abandoned its receives
  uint32_t left;      // of an answer: 1 or kWentOn if it takes part in the group no more
  uint32_t started;   // of an answer: how many collective operations it has begun
  char status[256];   // of an answer: what it last called
  FailureRecord failure;
};
static_assert(sizeof(Note) == 280 + sizeof(FailureRecord));

// A rank of a group, as the link reaches it.
struct LinkAddress {
  int rank;        // of the link
  uint32_t inbox;  // its own number for the group
};

// Seconds that a rank of another host may give no sign of life.
struct Silence {
  double suspicion;  // before that is reported
  double patience;   // before it is lost, unless a group says otherwise
};

// Each process receives a group's messages under a number of its own, the group's inbox.
class Link {
 public:
  using Life = pycoll::Life;

  explicit Link(Silence limits) : limits_(limits) {}
  Link(const Link&) = delete;
  Link& operator=(const Link&) = delete;
  virtual ~Link();

  virtual int rank() const = 0;
  virtual int size() const = 0;
  const Silence& limits() const { return limits_; }
  // Whether a rank's end, and its leaving, are known here as soon as they happen; else ranks have to ask.
  virtual bool hears_at_once() const { return false; }

  // Whether ranks have connections only with a few neighbours, and with those that they tell something or look at.
  virtual bool is_sparse() const { return false; }
  // False of a rank of such a link that this one has had nothing to do with, or that was gone before it had.
  virtual bool has_met(int) { return true; }
  // True if no rank is known to be gone or is suspected. False may also mean that it is not quickly told.
  virtual bool is_calm() const { return false; }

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
  // Seconds for which a rank that is suspected has not been heard, or has not heard this one; else 0.
  virtual double silence(int rank) = 0;
  // Whether more than so many ranks are left in the link, and this one hears most of them.
  virtual bool hears_majority_beyond(int) { return false; }
  // The address that was tried in vain and the likely cause, if something keeps bytes from the rank; else "".
  virtual std::string trouble(int) { return ""; }
  // Nothing waits for the rank any more, until it is in a new group with this one.
  void give_up(int rank);
  void take_back(int rank);
  // A group that has failed is being closed.
  void note_failed_group() { failed_group_ = true; }
  // Of a rank that is gone: true if its process has ended for certain, false if it may only be cut off.
  virtual bool has_ended(int) { return true; }
  // Of the ranks, the place of the one whose end was known first; -1 if all live.
  virtual int first_gone(const std::vector<int>& ranks) = 0;
  // It is alive: something has come from it.
  virtual void heard(int rank) = 0;
  // Takes what others have told, where no thread of the link's does.
  virtual void poll() = 0;

 protected:
  // These want the mutex held. Gives a note to its group; true if `answer` is to be sent back.
  bool take(const Note& note, Note& answer);
  // Those to whom the group's failure is to be passed on now.
  std::vector<LinkAddress> take_relays(uint32_t inbox);
  bool has_given_up(int rank) const { return given_up_.contains(rank); }
  bool has_seen_failure() const { return failed_group_; }
  // Before the note goes to that rank.
  void amend(Note& note, int rank) const {
    if (note.left && has_given_up(rank)) note.left = Note::kWentOn;
  }
  // For the log and the monitor: the rank is suspected now, or is no longer.
  void report_silence(int rank, double seconds);
  void report_end_of_silence(int rank, trace::Silence::State how);

  std::mutex mutex_;  // of what follows, and of what a link derived from this has
  uint32_t last_inbox_ = 0;

 private:
  const Silence limits_;
  std::set<int> given_up_;
  std::atomic<bool> failed_group_{false};
  std::map<int, int> reported_;              // the numbers in the job of those whose silence has been reported
  std::map<uint32_t, RemotePeers*> groups_;  // null while a group is being made
};

}  // namespace pycoll

// A link made of a TCP connection between any two ranks, and the port to which all connections of a process come. A
// thread hears what others tell, gives signs of life, and notices who gives none.
#pragma once
#include <atomic>
#include <condition_variable>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <thread>
#include <vector>

#include "core/deadline.h"
#include "core/fork.h"
#include "transport/link.h"
#include "transport/tcp/authenticator.h"
#include "transport/tcp/datagrams.h"
#include "transport/tcp/dial.h"
#include "transport/tcp/epoll.h"
#include "transport/tcp/heartbeat.h"
#include "transport/tcp/note_stream.h"
#include "transport/tcp/visitors.h"
#include "transport/tcp/visits.h"

namespace pycoll {

class TcpLink final : public Link {
 public:
  // Listens from now on, at one port of each of the addresses in `hosts`; "" stands for all of the machine. silence:
  // seconds without a sign of life after which a rank is lost.
  TcpLink(const tcp::Key& key, int rank, int size, double silence, const std::vector<std::string>& hosts);
  // Not to be called in a fork, which does not have the thread.
  ~TcpLink() override;
  uint16_t port() const { return port_; }
  // Joins all ranks, whose places are in rank order. Collective; raises on who cannot reach another. interfaces: by
  // which this rank's data leave, all at the same time; none: by the route.
  void connect(const std::vector<tcp::Place>& places, Deadline deadline, std::vector<std::string> interfaces = {});

  int rank() const override { return rank_; }
  int size() const override { return int(others_.size()); }
  bool hears_at_once() const override { return true; }
  uint32_t new_inbox() override;
  void introduce(int rank, ProcessId process) override;
  void tell(int rank, const Note& note) override;
  void flush() override;
  Life look_at(int rank, const Note& question) override;
  bool has_ended(int rank) override;
  int first_gone(const std::vector<int>& ranks) override;
  void heard(int) override {}
  void poll() override {}

  // Seconds that a packet takes there and back, to the farthest rank.
  double round_trip();

  // For a group's transport: what comes for the inbox, until it is dropped.
  std::shared_ptr<tcp::Visits> visits(uint32_t inbox);
  void drop(uint32_t inbox);
  // All who have called so far and said who they are, whether the thread has seen them or not.
  void let_in() {
    const std::lock_guard lock(mutex_);
    let_all_in();
  }
  // Ways that data may take to the rank's port, at the same time.
  struct Route {
    tcp::Address to;
    std::string interface;  // "": that of the system's choice
  };
  std::vector<Route> routes_to(int rank) const;
  // What one connection to the rank begins with.
  tcp::Hello sign(const tcp::Hello& hello, int rank) { return authenticator_.sign(hello, rank); }

  // Connections and datagrams that brought no valid proof, or none in time.
  uint64_t refused() const { return refused_; }
  // One that only a transport could tell.
  void refuse() { ++refused_; }
  // Somebody has come, and this process has no file descriptor left for him.
  bool starved() const { return starved_; }
  bool in_fork() const { return birth_.in_fork(); }

 private:
  struct Other {
    tcp::NoteStream notes;
    std::optional<tcp::Address> caller;   // whence it has called
    std::optional<tcp::Address> address;  // that leads to its port, once the two are joined
    std::vector<std::string> rails;       // tcp::Place::rails
    bool listens = false;                 // at `address`, which has the caller's source port until connect() ends
    bool here = false;                    // on this node, where others see whether it lives
    bool watched = false;                 // gives this rank signs of life, and gets some
    tcp::Heartbeat heartbeat;
    int gone = 0;  // its place among those that have ended or are silent, from 1; 0: it lives
    bool silent = false;
    std::optional<bool> ended;  // of one that is gone: whether its machine has said so
    double asked = -1;          // when it was last asked

    // Who was given up is not told that this rank has left their group: it may have gone on in another one.
    void tell(Note note) {
      if (gone) note.left = false;
      notes.send({tcp::Word::Kind::note, 0}, &note);
    }
  };

  // What epoll calls what the thread waits for; a rank's connection has the rank's number. The lower half tells
  // several of a kind apart.
  static constexpr uint64_t kListener = 1ull << 32, kStop = 2ull << 32, kDatagrams = 3ull << 32, kVisitor = 4ull << 32;

  void run();
  void handle(uint64_t name);
  bool accept(tcp::Socket& listener);
  void let_all_in();
  void hear_datagrams(size_t socket);
  void greet(int fd);
  void admit_or_refuse(tcp::Visitor visitor);
  void admit(const tcp::Hello& hello, tcp::Socket socket);
  void hear(int rank);
  void lose(int rank, bool silent);
  void beat(double now);
  void watch(int fd, uint64_t name);

  const Birth birth_;
  const int rank_;
  std::vector<tcp::Socket> listeners_;
  const uint16_t port_;
  tcp::Datagrams datagrams_;
  tcp::Epoll epoll_;
  // Of what follows, too, Link::mutex_.
  tcp::Authenticator authenticator_;
  std::vector<Other> others_;
  std::vector<std::string> interfaces_;
  tcp::Visitors visitors_;
  std::map<uint32_t, std::shared_ptr<tcp::Visits>> visits_;
  std::condition_variable joined_;
  int ends_ = 0;
  double next_beat_ = 0;
  std::atomic<uint64_t> refused_{0};
  std::atomic<bool> starved_{false}, stopping_{false};
  tcp::Signal stop_;
  std::thread thread_;  // last: what it uses is there
};

}  // namespace pycoll

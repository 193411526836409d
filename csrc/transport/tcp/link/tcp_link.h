// A link made of connections for notes, and the port to which all sockets of a process come. A thread keeps all
// connections going, hears what others tell, gives signs of life, and notices who gives none.
//
// Of few ranks all pairs have such a connection, and so they have with TLS, where each checks the other's certificate.
// Else the link is sparse: only ranks that watch each other have one from the start, and others when they need it.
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
#include "transport/tcp/link/connections.h"
#include "transport/tcp/link/datagrams.h"
#include "transport/tcp/link/heartbeat.h"
#include "transport/tcp/link/note_stream.h"
#include "transport/tcp/link/visitors.h"
#include "transport/tcp/link/visits.h"
#include "transport/tcp/socket/authenticator.h"
#include "transport/tcp/socket/epoll.h"

namespace pycoll {

class TcpLink final : public Link, private tcp::Connections::Owner {
 public:
  // A caller of a link with TLS that was turned away. certificate: that it has shown, or "".
  struct Refusal {
    std::string address, reason, sentence, certificate;
  };

  // Listens from now on, at one port of each of the addresses in `hosts`; "" stands for all of the machine.
  // tls: for all its sockets; null: they are in clear.
  TcpLink(const tcp::Key& key, int rank, int size, Silence silence, const std::vector<std::string>& hosts,
          std::shared_ptr<const tcp::TlsContext> tls = nullptr);
  // Not to be called in a fork, which does not have the thread.
  ~TcpLink() override;
  // In place of delete. A link stays for ranks that were given up and do not know it yet.
  static void retire(std::unique_ptr<TcpLink> link);

  uint16_t port() const { return port_; }
  // Begins to join all ranks, or the neighbours if it is sparse. Places are in rank order. Collective. interfaces: by
  // which this rank's data leave, all at the same time; none: by the route.
  void connect(std::vector<tcp::Place> places, const std::vector<std::string>& interfaces = {});
  // Waits until all are joined, or no further one has been for so many seconds. Returns the first ranks that are not,
  // each with what was tried and the likely cause.
  std::vector<std::pair<int, std::string>> await_joined(double seconds);
  // A caller whom a shared port has passed on. The descriptor is the link's from now on.
  void adopt(int fd);

  int rank() const override { return rank_; }
  int size() const override { return int(others_.size()); }
  bool hears_at_once() const override { return true; }
  bool is_sparse() const override { return sparse_; }
  bool has_met(int rank) override;
  bool is_calm() const override { return calm_; }
  uint32_t new_inbox() override;
  void introduce(int rank, ProcessId process) override;
  void tell(int rank, const Note& note) override;
  void flush() override;
  Life look_at(int rank, const Note& question) override;
  double silence(int rank) override;
  bool hears_majority_beyond(int ranks) override;
  bool has_ended(int rank) override;
  int first_gone(const std::vector<int>& ranks) override;
  std::string trouble(int rank) override;
  void heard(int) override {}
  void poll() override {}

  // Before the process ends: until all has arrived that groups sent before they were closed, unless the receiver has
  // ended, was given up, or is silent for longer than the patience.
  void linger(bool interruptible);
  // Without it, linger() returns at once: for a link whose only group may be given up before anybody has used it.
  bool lingers() const { return lingers_; }
  void set_lingers(bool lingers) { lingers_ = lingers; }
  // Seconds that a packet takes there and back, to the farthest rank.
  double round_trip();
  // A number that changes while data move.
  uint64_t carried();

  // For a group's transport: what comes for the inbox, until it is dropped.
  std::shared_ptr<tcp::Visits> visits(uint32_t inbox);
  void drop(uint32_t inbox);
  tcp::SharedConnection open(int rank, const tcp::Description& description);
  // How many ways data may take to the rank at the same time.
  size_t rails(int rank);

  bool is_secure() const { return authenticator_.tls(); }
  // The latest certificate of each rank; "" for this one, and for those that are gone.
  std::vector<std::string> certificates();
  // The rank counts as dead from now on: its connections are cut, and it gets no other.
  void expel(int rank);
  // Shows all ranks the certificate that the context has now.
  void renew();
  // Those since the last call, or the first few of them.
  std::vector<Refusal> take_refusals();

  // Sockets and datagrams that brought no valid proof, or none in time.
  uint64_t refused() const { return refused_; }
  // One that only a transport could tell.
  void refuse() { ++refused_; }
  // This process has no file descriptor left for a connection.
  bool starved() const { return starved_; }
  bool in_fork() const { return birth_.in_fork(); }

 private:
  // What is known while the socket for notes has broken and no new one is there.
  struct Break {
    double since;          // or since the rank was last heard, if that was later
    double probed = 0;     // when it was last asked for a sign of life
    bool refused = false;  // Nobody listens at its port.
    // When the first and the last of an unbroken run of calls were dropped, as by a listener that does not know this
    // link; 0 if the latest call was not.
    double first_drop = 0, last_drop = 0;
  };
  struct Other {
    tcp::NoteStream notes;  // none until contact()
    bool joined = false, sends_datagrams = false;
    bool lasting = false;     // Its connection is made at the start.
    bool reached = false;     // Its connection has had a socket.
    bool refusing = false;    // It has none, without a break, and a call was refused.
    bool here = false;        // on this node, where others see whether it lives
    bool watched = false;     // gives this rank signs of life, and gets some
    double probed_until = 0;  // It is asked for signs of life until then, though it is not watched.
    tcp::Heartbeat heartbeat;
    double silence = 0;  // at the last beat, if it is suspected; else 0
    std::optional<Break> broken;
    int gone = 0;        // its place among those that are lost for good, from 1; 0: it lives
    bool ended = false;  // of one that is gone: its machine has said so
    double asked = -1;   // when it was last asked
  };

  // What epoll calls what the thread waits for, beside the connections. The lower half tells several of a kind apart.
  static constexpr uint64_t kListener = 1ull << 32, kWake = 2ull << 32, kDatagrams = 3ull << 32, kVisitor = 4ull << 32;

  void send(int rank, const tcp::Word& word) override;
  void welcome(int rank, const tcp::Description& description, tcp::SharedConnection connection) override;
  void attend(int rank) override;
  void note_failure(int rank, const tcp::Dial& dial) override;
  bool is_suspected(int rank) const override { return others_[size_t(rank)].silence > 0; }
  bool is_flushed(int rank) const override { return others_[size_t(rank)].notes.flushed(); }
  void invite(int rank) override;
  void set_starved(bool starved) override;

  // called: the rank is dialling this one.
  Other& contact(int rank, bool called = false);

  // tcp_link_thread.cc
  void run();
  void handle(const epoll_event& event);
  void accept(tcp::Socket& listener);
  void take_visitor(tcp::Socket socket);
  void greet(int fd);
  void admit_or_refuse(tcp::Visitor visitor);
  void note_refusal(const tcp::Visitor& visitor);
  void set_broken(int rank, bool broken);
  void hear(int rank, const tcp::Word& word, const Note& note);
  void send(int rank, Note note);
  void relay_failure(const Note& heard);
  void pass_on(const tcp::Word& word);
  void watch(int fd, uint64_t name);
  void notify_groups();

  // tcp_link_liveness.cc
  void hear_datagrams(size_t socket);
  void note_life(int rank);
  void hear_heartbeat(int rank, uint32_t unheard, bool asks);
  void send_heartbeat(int rank, bool asks);
  void probe(int rank);
  void beat(double now);
  void set_silence(int rank, double seconds);
  void judge_break(int rank, double now);
  void lose(int rank, bool ended);

  bool has_strays();

  const Birth birth_;
  const int rank_;
  std::vector<tcp::Socket> listeners_;
  const uint16_t port_;
  tcp::Datagrams datagrams_;
  tcp::Epoll epoll_;
  // Of what follows, too, Link::mutex_.
  tcp::Authenticator authenticator_;
  tcp::Connections connections_;
  std::vector<Other> others_;
  const bool sparse_;
  std::vector<int> met_, lasting_;  // ranks that have a connection for notes, and that have had it from the start
  tcp::Visitors visitors_;
  std::vector<Refusal> refusals_;
  std::map<uint32_t, std::shared_ptr<tcp::Visits>> visits_;
  std::condition_variable changed_;  // A rank has joined, or has sent a word.
  int joined_ = 0, ends_ = 0, breaks_ = 0, suspects_ = 0, here_ = 0;
  bool retired_ = false;
  double next_beat_ = 0, next_judgement_ = 0, last_break_ = 0, starving_since_ = 0;
  std::atomic<uint64_t> refused_{0};
  std::atomic<bool> starved_{false}, stopping_{false}, lingers_{true}, calm_{true};
  std::thread thread_;  // last: what it uses is there
};

}  // namespace pycoll

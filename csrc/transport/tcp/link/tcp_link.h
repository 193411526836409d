// A link made of connections for notes, and the port to which all sockets of a process come. A thread keeps all
// connections going, hears what others tell, and drives the failure detector.
//
// Neighbours (liveness/overlay.h) have such a connection from the start, and other ranks when they need it.
#pragma once
#include <atomic>
#include <condition_variable>
#include <deque>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <thread>
#include <vector>

#include "core/deadline.h"
#include "core/fork.h"
#include "transport/link.h"
#include "transport/tcp/link/connections.h"
#include "transport/tcp/link/datagrams.h"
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
  TcpLink(const tcp::Key& key, int rank, int size, liveness::Timeouts timeouts, const std::vector<std::string>& hosts,
          std::shared_ptr<const tcp::TlsContext> tls = nullptr);
  // Not to be called in a fork, which does not have the thread.
  ~TcpLink() override;
  // In place of delete. A link stays for ranks that were given up and do not know it yet.
  static void retire(std::unique_ptr<TcpLink> link);

  uint16_t port() const { return port_; }
  // Makes room for ranks that join, before they call. Numbers are never used again.
  void grow(int size);
  // Whether all other ranks have ended or been given up.
  bool is_covered_by(const std::set<int>& ranks);
  // Without those that have ended or been given up.
  std::vector<int> neighbours();
  // Gives up a newcomer whose join has failed.
  void dismiss(int rank);
  // Begins to connect to the neighbours among the ranks from `first_new` on, or to all if this is one of them. Places
  // are in rank order. Collective. interfaces: by which this rank's data leave, all at the same time; none: by the
  // route.
  void connect(std::vector<tcp::Place> places, const std::vector<std::string>& interfaces = {}, int first_new = 0);
  // Waits until all are joined, or no further one has been for so many seconds. Returns the first ranks that are not,
  // each with what was tried and the likely cause.
  std::vector<std::pair<int, std::string>> await_joined(double seconds);
  // A caller whom a shared port has passed on. The descriptor is the link's from now on.
  void adopt(int fd);

  bool hears_at_once() const override { return true; }
  uint32_t new_inbox() override;
  void introduce(int rank, ProcessId process) override;
  void tell(int rank, const Note& note) override;
  void flush() override;
  Life look_at(int rank, const Note& question) override;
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
  // False if the rank is unreachable, and no socket is left that could bring its last data.
  bool may_deliver(int rank);

  bool is_secure() const { return authenticator_.tls(); }
  // The latest certificate of each rank; "" for this one, and for those that are gone.
  std::vector<std::string> certificates();
  // It changes whenever certificates() has a new one.
  uint64_t certificate_changes();
  // The certificates that ranks have announced. From the first call on, a rank without one is refused.
  void pin(const std::map<int, tcp::PeerCertificate>& announced);
  // Messages about certificates, over the control connections. They are not empty.
  void send_message(int rank, const std::string& message);
  // Those that have come, with their senders. It waits so many seconds for the first.
  std::vector<std::pair<int, std::string>> take_messages(double seconds);
  // The rank counts as dead from now on: its connections are cut, and it gets no other.
  void expel(int rank);
  // Shows the connected ranks the certificate that the context has now.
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
  using Detector = liveness::Detector;
  using Dialer = tcp::Connections::Dialer;

  // What epoll calls what the thread waits for, beside the connections. The lower half tells several of a kind apart.
  static constexpr uint64_t kListener = 1ull << 32, kWake = 2ull << 32, kDatagrams = 3ull << 32, kVisitor = 4ull << 32;

  void send(int rank, const tcp::Word& word) override;
  void welcome(int rank, const tcp::Description& description, tcp::SharedConnection connection) override;
  void attend(int rank) override;
  void note(const Detector::SocketChanged& event) override;
  void note(const Detector::DialFailed& event) override { detect(event); }
  void monitor(int rank) override { monitor({rank}, Dialer::self); }
  bool is_flushed(int rank) const override { return notes_.at(rank).flushed(); }
  void invite(int rank) override;
  void set_starved(bool starved) override;

  tcp::NoteStream& contact(int rank, Dialer first = Dialer::self);

  // tcp_link_thread.cc
  void run();
  void handle(const epoll_event& event);
  void accept(tcp::Socket& listener);
  void take_visitor(tcp::Socket socket);
  void greet(int fd);
  void admit_or_refuse(tcp::Visitor visitor);
  void note_refusal(const tcp::Visitor& visitor);
  void hear(int rank, const tcp::Word& word, const Note& note);
  void send(int rank, Note note);
  void relay_failure(const Note& heard);
  void watch(int fd, uint64_t name);
  void notify_groups();

  // tcp_link_liveness.cc
  void hear_datagrams(size_t socket);
  void hear_heartbeat(int rank, Detector::Via via, bool is_ping, uint32_t milliseconds);
  void send_heartbeat(const Detector::Action& action);
  void carry_out(const Detector::Action& action) override;
  void monitor(const Detector::Monitored& event, Dialer first);
  void pass_on(const tcp::Word& word);
  void say_goodbye(int rank);

  bool has_strays();
  bool remains(int rank) const;
  void detach(int rank);
  void limit_strays();
  void hear_message(int rank, const tcp::Word& word);

  const Birth birth_;
  std::vector<tcp::Socket> listeners_;
  const uint16_t port_;
  tcp::Datagrams datagrams_;
  tcp::Epoll epoll_;
  // Of what follows, too, Link::mutex_.
  tcp::Authenticator authenticator_;
  tcp::Connections connections_;
  std::unordered_map<int, tcp::NoteStream> notes_;  // of the ranks that were contacted
  std::vector<int> pids_;                           // of the ranks of this host, else 0
  tcp::Visitors visitors_;
  std::vector<Refusal> refusals_;
  std::map<int, std::string> partial_messages_;
  std::vector<std::pair<int, std::string>> messages_;
  std::deque<std::vector<int>> strays_;  // Each entry has the ranks that were given up between two admissions.
  std::map<uint32_t, std::shared_ptr<tcp::Visits>> visits_;
  std::condition_variable changed_;  // A rank has joined, or has sent a word.
  double starving_since_ = 0;
  bool accept_failed_ = false;  // Only the thread uses it.
  std::atomic<uint64_t> refused_{0};
  std::atomic<bool> starved_{false}, stopping_{false}, lingers_{true};
  std::thread thread_;  // last: what it uses is there
};

}  // namespace pycoll

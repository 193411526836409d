// The link over TCP: the control connections of a process, and the thread that serves them and drives the failure
// detector. Neighbours (liveness/overlay.h) are connected from the start, and other ranks when they need it. Acceptor,
// Roster and RankCertificates manage its port, its ranks and their certificates.
#pragma once
#include <atomic>
#include <condition_variable>
#include <map>
#include <memory>
#include <string>
#include <thread>
#include <vector>

#include "core/fork.h"
#include "transport/link.h"
#include "transport/tcp/link/acceptor.h"
#include "transport/tcp/link/certificates.h"
#include "transport/tcp/link/connections.h"
#include "transport/tcp/link/datagrams.h"
#include "transport/tcp/link/note_stream.h"
#include "transport/tcp/link/roster.h"
#include "transport/tcp/link/visits.h"
#include "transport/tcp/socket/authenticator.h"
#include "transport/tcp/socket/epoll.h"

namespace pycoll {

class TcpLink final : public Link, private tcp::Acceptor::Owner {
 public:
  // Starts listening on one port at each address in `hosts`, where "" stands for all. `tls` secures all sockets, or is
  // null for plaintext.
  TcpLink(const tcp::Key& key, int rank, int size, liveness::Timeouts timeouts, const std::vector<std::string>& hosts,
          std::shared_ptr<const tcp::TlsContext> tls = nullptr);
  // Stops the thread and closes the link. It must not run in a forked child, which lacks the thread.
  ~TcpLink() override;
  // Destroys a link, or keeps it for as long as ranks that were given up may still have to be told so.
  static void retire(std::unique_ptr<TcpLink> link);

  tcp::Acceptor& acceptor() { return acceptor_; }
  tcp::Roster& roster() { return roster_; }
  tcp::RankCertificates& certificates() { return certificates_; }
  uint16_t port() const { return acceptor_.port(); }

  bool hears_at_once() const override { return true; }
  uint32_t new_inbox() override;
  void introduce(int rank, ProcessId process) override;
  void tell(int rank, const Note& note) override;
  void flush() override;
  ProcessLiveness look_at(int rank, const Note& question) override;
  std::string trouble(int rank) override;
  void heard(int) override {}
  void poll() override {}

  // Waits, before the process ends, until all has arrived that groups sent before they were closed, unless the receiver
  // has ended, was given up, or is silent for longer than the heartbeat timeout.
  void linger(bool interruptible);
  // Whether linger() waits at all. It need not for a link whose only group may be given up before its first use.
  bool lingers() const { return lingers_; }
  void set_lingers(bool lingers) { lingers_ = lingers; }
  // Returns the round trip to the farthest neighbour, in seconds.
  double round_trip();
  // Returns the round trip to one rank, or 0 if it is no neighbour or a proxy acknowledges in its place.
  double round_trip_to(int rank);
  // Sends each neighbour a heartbeat, whose acknowledgement gives round_trip() another sample.
  void ping();
  // Returns a number that changes while data move.
  uint64_t carried();

  // Returns the queue of connections accepted for an inbox, which exists until drop().
  std::shared_ptr<tcp::AcceptQueue> visits(uint32_t inbox);
  void drop(uint32_t inbox);
  tcp::SharedConnection open(int rank, const tcp::Description& description);
  // Returns how many routes data may take to the rank in parallel.
  size_t rails(int rank);
  // Whether data may still come from the rank: false once it is unreachable and has no data socket left.
  bool may_deliver(int rank);

  bool is_secure() const { return authenticator_.tls(); }
  bool forbids_plaintext() const { return forbids_plaintext_; }
  void forbid_plaintext() { forbids_plaintext_ = true; }
  // Whether this process has no file descriptor left for a connection.
  bool starved() const { return starved_; }
  bool in_fork() const { return birth_.in_fork(); }

 private:
  friend class tcp::Roster;
  friend class tcp::RankCertificates;
  using Detector = liveness::Detector;
  using Dialer = tcp::Connections::Dialer;

  // Names of epoll events, beside those of the acceptor and the connections. Their lower half is an index.
  static constexpr uint64_t kWake = 2ull << 32, kDatagrams = 3ull << 32;

  void send(int rank, const tcp::ControlMessage& word) override;
  void welcome(int rank, const tcp::Description& description, tcp::SharedConnection connection) override;
  void attend(int rank) override;
  void note(const Detector::SocketChanged& event) override;
  void note(const Detector::DialFailed& event) override { detect(event); }
  void monitor(int rank) override { monitor({rank}, Dialer::self); }
  bool is_flushed(int rank) const override { return notes_.at(rank).flushed(); }
  void invite(int rank) override;
  void set_starved(bool starved) override;
  void contact_caller(int rank) override { contact(rank, Dialer::peer); }

  tcp::NoteStream& contact(int rank, Dialer first = Dialer::self);

  // tcp_link_thread.cc
  void run();
  void handle(const epoll_event& event);
  void on_received(int rank, const tcp::ControlMessage& word, const Note& note);
  void send(int rank, Note note);
  void relay_failure(const Note& heard);
  void watch(int fd, uint64_t name);
  void notify_groups();

  // tcp_link_liveness.cc
  void hear_datagrams(size_t socket);
  void hear_heartbeat(int rank, Detector::Via via, bool is_ping, uint32_t milliseconds);
  void take_samples(double now);
  bool is_transferring() const override;
  void send_heartbeat(const Detector::Action& action);
  void send_by_relay(int rank, tcp::ControlMessage::Kind kind);
  void hear_relayed(const tcp::ControlMessage& word);
  void carry_out(const Detector::Action& action) override;
  void monitor(const Detector::Monitored& event, Dialer first);
  void pass_on(const tcp::ControlMessage& word);
  void say_goodbye(int rank);

  const ForkDetector birth_;
  tcp::Epoll epoll_;
  // Link::mutex_ also guards what follows.
  tcp::Authenticator authenticator_;
  std::unordered_map<int, tcp::PeerSamples> samples_;  // by rank, once contacted
  tcp::Connections connections_;
  std::unordered_map<int, tcp::NoteStream> notes_;  // by rank, once contacted
  std::vector<int> pids_;                           // by rank; 0 for ranks of other hosts
  tcp::Acceptor acceptor_;
  tcp::Datagrams datagrams_;
  tcp::Roster roster_{*this};
  tcp::RankCertificates certificates_{*this};
  std::map<uint32_t, std::shared_ptr<tcp::AcceptQueue>> visits_;
  std::condition_variable changed_;  // A rank has joined, or has sent a word.
  double starving_since_ = 0, next_samples_ = 0;
  double moving_since_ = 0, moved_ = 0;  // Data have moved without a pause between these times.
  std::atomic<bool> starved_{false}, stopping_{false}, lingers_{true}, forbids_plaintext_{false};
  std::thread thread_;  // It comes last, so that all it uses is constructed.
};

}  // namespace pycoll

// All connections of a link. It reports their sockets' events to liveness::Reconnect, and dials when told to. The
// link's mutex guards it. See docs/internals/wire.md.
#pragma once
#include <map>
#include <memory>
#include <optional>
#include <unordered_map>
#include <vector>

#include "liveness/reconnect.h"
#include "transport/tcp/link/connection.h"
#include "transport/tcp/link/note_stream.h"
#include "transport/tcp/link/routes.h"
#include "transport/tcp/socket/serials.h"

namespace pycoll::tcp {

class Connections {
 public:
  using Dialer = liveness::Reconnect::Dialer;

  // The callbacks that the link provides.
  struct Owner {
    virtual void send(int rank, const ControlMessage& word) = 0;
    // Hands over a data connection that the rank has opened. Dropping it closes it.
    virtual void welcome(int rank, const Description& description, SharedConnection connection) = 0;
    // Reports activity on the rank's control connection.
    virtual void attend(int rank) = 0;
    virtual void note(const liveness::Detector::SocketChanged& event) = 0;
    virtual void note(const liveness::Detector::DialFailed& event) = 0;
    // Reports that the rank has made this one its neighbour.
    virtual void monitor(int rank) = 0;
    // Asks the rank, by relay, to dial this one, whose own dials have not got through.
    virtual void invite(int rank) = 0;
    // Whether the rank has all notes that were sent to it.
    virtual bool is_flushed(int rank) const = 0;
    // Reports whether this process has no descriptor left for a connection that it needs.
    virtual void set_starved(bool starved) = 0;

   protected:
    ~Owner() = default;
  };

  // The bit that marks the epoll keys of connections.
  static constexpr uint64_t kName = 1ull << 63;

  Connections(Owner& owner, Authenticator& authenticator, Epoll& epoll);

  // Returns the signal that wakes the link's thread to call advance().
  Signal& signal() { return releases_->signal; }
  void count_local_rank() { ++local_ranks_; }
  double handshake_factor() const {
    return authenticator_.tls() ? liveness::timers::handshake_factor(authenticator_.size()) : 1;
  }
  // Returns the thread for TLS handshakes, or null for a plaintext link.
  Handshakes* handshakes() { return handshakes_ ? &*handshakes_ : nullptr; }
  // Records until when the link's thread sleeps, so that other threads wake it only for an earlier deadline.
  void sleep_until(double time) { wakes_at_ = time; }
  void wake_by(double time) {
    if (time < std::exchange(wakes_at_, std::min(wakes_at_, time))) signal().notify();
  }
  // Creates the control connection with a rank that has none yet. It must precede every other call about that rank.
  SharedConnection contact(int rank, Dialer first);
  // Marks the rank as a neighbour, whose connections are never parked.
  void make_neighbour(int rank);
  void add_sentinel(int rank);
  bool awaits_sentinel(int rank) const;
  void set_suspected(int rank, bool suspected);
  Routes& routes(int rank) { return peers_[rank].routes; }
  // Returns the last measured round trip to the rank, in seconds.
  double round_trip(int rank);
  // Whether the control connection has shown no sign of a proxy.
  bool is_direct(int rank) const { return entries_.at({rank}).is_direct; }
  // Sets the ranks' addresses, in rank order, without which nothing is dialled. Those already known are kept.
  void connect(std::vector<Place> places, const std::vector<std::string>& interfaces);
  // Opens a data connection, which is ready once the rank has accepted it.
  SharedConnection open(int rank, const Description& description);

  // Admits a socket whose hello is authenticated. Returns false if it is refused.
  bool admit(const Hello& hello, Socket socket);
  // Handles a control message about a connection.
  void on_received(int rank, const ControlMessage& word);
  void handle(uint64_t name, uint32_t events);
  // Runs what is due, and returns the time of the next call. `has_visitors` means that callers wait to be admitted.
  double advance(double now, bool has_visitors);
  // Stops dialling and admitting the rank. Its data are still read until their sockets end.
  void orphan(int rank);
  // Ends all connections with the rank at once.
  void drop(int rank);
  // Replaces the sockets of the control connections.
  void renew();

  // Closes the sockets of some idle ranks, which get new ones when there is something to send.
  void park_some();
  void unpark(int rank);
  // Returns when the rank's connections were parked, or 0 if they are not.
  double parked_at(int rank) const { return peers_.at(rank).parked_at; }

  // Whether this rank's dial of the control connection is in a slow handshake.
  bool is_handshake_slow(int rank) const;
  // Whether a connection for data with the rank has a socket.
  bool has_data_socket(int rank) const;
  // Whether all data written to the released connections with the rank have arrived.
  bool has_delivered(int rank);
  // Returns the bytes that the existing data connections have carried, both ways.
  uint64_t carried();
  // Describes what keeps data from reaching the rank, or returns "" if nothing is known to.
  std::string trouble(int rank);
  // Returns the first Routes::detour() of any rank.
  const std::string& detour() const { return detour_; }

 private:
  using Key = liveness::ConnectionId;
  using Reconnect = liveness::Reconnect;
  struct Entry {
    std::shared_ptr<Connection> connection;
    Description description{};
    bool closed = false, heard_closed = false;  // whether this end, and the other, has sent `close`
    bool is_direct = true;                      // None of its sockets has shown a proxy.
    liveness::SocketStatus status{};            // as last reported to the owner
    uint64_t serial = 0;                        // the serial number of the last accepted hello
    uint32_t events = 0;                        // the epoll events registered for its socket
  };
  struct Peer {
    Routes routes;
    Reconnect::Path path;
    Serials opened;  // The rank's connections, so that a late hello does not revive one.
    uint32_t last_number = 0;
    bool orphaned = false;
    double parked_at = 0;
  };
  // A queue of connections that need attention. Users release them on any thread, with any lock held, and perhaps after
  // the link has ended.
  struct Releases {
    std::mutex mutex;
    std::vector<Key> keys;
    Signal signal;

    // Asks the link's thread to tend the connection.
    void add(Key key) {
      const std::lock_guard lock(mutex);
      keys.push_back(key);
      signal.notify();
    }
  };

  static uint64_t name_of(Key key) { return kName | uint64_t(key.rank) << 32 | key.number; }
  const std::shared_ptr<Connection>& notes(int rank) { return entries_.at({rank}).connection; }
  bool is_own(Key key) const { return (key.number % 2 == 1) == (rank_ > key.rank); }
  std::vector<Key> keys_of(int rank) const;

  SharedConnection add(Key key, const Description& description, Dialer first);
  Entry* find_or_welcome(Key key, const Description& description);
  void tend(Key key, bool ending);
  void report_status(Key key, Entry& entry);

  // dialing.cc
  template <class Event>
  void decide(const Event& event) {
    reconnect_.handle(event, Deadline::now());
    run_actions();
  }
  void run_actions();
  void update_path(int rank);
  void dial(const Reconnect::Action& action);
  void advance_dial(Key key, Entry& entry);
  void attach(Key key, Entry& entry, Socket socket, Dialer dialer);

  // parking.cc
  bool is_idle(int rank);
  void park(int rank);
  void note_descriptor(int fd);

  Owner& owner_;
  Authenticator& authenticator_;
  Epoll& epoll_;
  const int rank_;
  const bool sees_acknowledgements_ = Socket::reports_send_queue();
  std::vector<Place> places_;
  std::vector<std::string> interfaces_;
  std::string detour_;
  std::unordered_map<int, Peer> peers_;
  std::map<Key, Entry> entries_;
  std::map<Key, Dial> dials_;
  Reconnect reconnect_;
  const std::shared_ptr<Releases> releases_ = std::make_shared<Releases>();
  std::optional<Handshakes> handshakes_;
  int local_ranks_ = 0;
  size_t slack_ = 0;
  double next_look_ = 0, next_parking_ = 0, wakes_at_ = 0;
  bool is_short_ = false;  // Descriptors are running out.
};

}  // namespace pycoll::tcp

// All connections of a link. It tells liveness::Reconnect what their sockets do, and dials when that says so. The
// link's mutex guards it. See docs/wire.md.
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

  // What the link does for them.
  struct Owner {
    virtual void send(int rank, const Word& word) = 0;
    // The rank has opened a connection for data. Dropping it closes it.
    virtual void welcome(int rank, const Description& description, SharedConnection connection) = 0;
    // The connection for notes has done something.
    virtual void attend(int rank) = 0;
    virtual void note(const liveness::Detector::SocketChanged& event) = 0;
    virtual void note(const liveness::Detector::DialFailed& event) = 0;
    // The rank has made this one its neighbour.
    virtual void monitor(int rank) = 0;
    // Calls for notes have not got through so far, and the rank may not know of them.
    virtual void invite(int rank) = 0;
    // Whether the rank has all notes that were sent to it.
    virtual bool is_flushed(int rank) const = 0;
    // Whether this process has no descriptor left for a connection that it needs.
    virtual void set_starved(bool starved) = 0;

   protected:
    ~Owner() = default;
  };

  // The epoll's events for them have names with this bit.
  static constexpr uint64_t kName = 1ull << 63;

  Connections(Owner& owner, Authenticator& authenticator, Epoll& epoll);

  // Wakes the link's thread, which is to call advance() then.
  Signal& signal() { return releases_->signal; }
  void count_local_rank() { ++local_ranks_; }
  double handshake_factor() const {
    return authenticator_.tls() ? liveness::timers::handshake_factor(authenticator_.size()) : 1;
  }
  // Null for a plaintext link.
  Handshakes* handshakes() { return handshakes_ ? &*handshakes_ : nullptr; }
  // The link's thread says until when it sleeps, so that other threads wake it only for an earlier deadline.
  void sleep_until(double time) { wakes_at_ = time; }
  void wake_by(double time) {
    if (time < std::exchange(wakes_at_, std::min(wakes_at_, time))) signal().notify();
  }
  // The connection for notes with a rank that has none yet. All else that names a rank wants this done before.
  SharedConnection contact(int rank, Dialer first);
  // A neighbour's connections are never parked.
  void make_neighbour(int rank);
  void add_sentinel(int rank);
  bool awaits_sentinel(int rank) const;
  void set_suspected(int rank, bool suspected);
  Routes& routes(int rank) { return peers_[rank].routes; }
  // Seconds that a packet takes to the rank and back, as last measured.
  double round_trip(int rank);
  // Whether the connection for notes has shown no proxy.
  bool is_direct(int rank) const { return entries_.at({rank}).is_direct; }
  // Nothing is dialled without a place. Places are in rank order, and those that are known already stay.
  void connect(std::vector<Place> places, const std::vector<std::string>& interfaces);
  // A new connection for data, which is ready once the rank has taken it.
  SharedConnection open(int rank, const Description& description);

  // A socket has come with a hello that is proven. False if it is not taken.
  bool admit(const Hello& hello, Socket socket);
  // A word about a connection has come.
  void hear(int rank, const Word& word);
  void handle(uint64_t name, uint32_t events);
  // Does what is due. Returns when to call it again at the latest.
  // has_visitors: callers are waiting to be admitted.
  double advance(double now, bool has_visitors);
  // Nothing is dialled or admitted for the rank any more. Its data still come, to the end of their sockets.
  void orphan(int rank);
  // Ends all connections with the rank at once.
  void drop(int rank);
  // The connections for notes get new sockets.
  void renew();

  // Gives up the sockets of some ranks with which nothing is under way. They get new ones when there is.
  void park_some();
  void unpark(int rank);
  // When the rank's connections were parked; 0 if they are not.
  double parked_at(int rank) const { return peers_.at(rank).parked_at; }

  // As Dial's, of this rank's dial of the control connection.
  bool is_handshake_slow(int rank) const;
  // Whether a connection for data with the rank has a socket.
  bool has_data_socket(int rank) const;
  // Whether all has arrived that was written to connections with the rank that are released.
  bool has_delivered(int rank);
  // Bytes that the connections for data that are still there have carried, both ways.
  uint64_t carried();
  // What keeps bytes from reaching the rank, as far as it shows here; "" if nothing does.
  std::string trouble(int rank);
  // The first Routes::detour() of any rank.
  const std::string& detour() const { return detour_; }

 private:
  using Key = liveness::ConnectionId;
  using Reconnect = liveness::Reconnect;
  struct Entry {
    std::shared_ptr<Connection> connection;
    Description description{};
    bool closed = false, heard_closed = false;  // by a word from here, and from there
    bool is_direct = true;                      // None of its sockets has shown a proxy.
    liveness::SocketStatus status{};            // as the owner has last been told
    uint64_t serial = 0;                        // of the last hello that it has taken
    uint32_t events = 0;                        // that the epoll has for its socket
  };
  struct Peer {
    Routes routes;
    Reconnect::Path path;
    Serials opened;  // The rank's connections, so that a late hello does not revive one.
    uint32_t last_number = 0;
    bool orphaned = false;
    double parked_at = 0;
  };
  // Users release connections on any thread, with any lock held, and perhaps after the link has ended.
  struct Releases {
    std::mutex mutex;
    std::vector<Key> keys;
    Signal signal;

    // The link's thread is to tend the connection.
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
  bool is_short_ = false;  // of descriptors
};

}  // namespace pycoll::tcp

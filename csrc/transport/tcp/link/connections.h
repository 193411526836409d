// All connections of a link, and how they get their sockets: either end dials, at first and after every break, and an
// end that does not get through asks the other to call. The link's mutex guards it. See docs/wire.md.
#pragma once
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <unordered_map>
#include <vector>

#include "transport/tcp/link/connection.h"
#include "transport/tcp/link/note_stream.h"
#include "transport/tcp/link/routes.h"
#include "transport/tcp/socket/serials.h"

namespace pycoll::tcp {

class Connections {
 public:
  // What the link does for them.
  struct Owner {
    virtual void send(int rank, const Word& word) = 0;
    // The rank has opened a connection for data. Dropping it closes it.
    virtual void welcome(int rank, const Description& description, SharedConnection connection) = 0;
    // The connection for notes has done something, or a call for it has failed.
    virtual void attend(int rank) = 0;
    virtual void note_failure(int rank, const Dial& dial) = 0;
    // Calls for notes have not got through so far, and the rank may not know of them.
    virtual void invite(int rank) = 0;
    virtual bool is_suspected(int rank) const = 0;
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
  // The connection for notes with a rank that has none yet. All else that names a rank wants this done before.
  // lasting: both ends make it at the start, and it is never parked. called: the rank is dialling already.
  SharedConnection contact(int rank, bool lasting, bool called);
  Routes& routes(int rank) { return peers_[rank].routes; }
  // Seconds that a packet takes to the rank and back, as last measured.
  double round_trip(int rank);
  // Begins to dial the connections for notes. Places are in rank order.
  void connect(std::vector<Place> places, const std::vector<std::string>& interfaces);
  // A new connection for data, which is ready once the rank has taken it.
  SharedConnection open(int rank, const Description& description);

  // A socket has come with a hello that is proven. False if it is not taken.
  bool admit(const Hello& hello, Socket socket);
  // A word about a connection has come.
  void hear(int rank, const Word& word);
  void handle(uint64_t name, uint32_t events);
  // Does what is due. Returns when to call it again at the latest.
  double advance(double now);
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

  // For how long the connection for notes has needed a new socket.
  double seconds_down(int rank) const;
  // Whether all has arrived that was written to connections with the rank that are released.
  bool has_delivered(int rank);
  // Bytes that the connections for data that are still there have carried, both ways.
  uint64_t carried();
  // What keeps bytes from reaching the rank, as far as it shows here; "" if nothing does.
  std::string trouble(int rank);

 private:
  using Key = uint64_t;  // the rank, and below it the connection's number
  struct Entry {
    std::shared_ptr<Connection> connection;
    Description description{};
    std::optional<Dial> dial{};
    bool wants = false;                         // a new socket
    bool asked = false;                         // The other end has been asked to call.
    bool closed = false, heard_closed = false;  // by a word from here, and from there
    double since = 0, due = 0;                  // when it began to want a socket; when the next attempt is made
    double attached = 0;
    size_t attempts = 0;
    uint64_t serial = 0;  // of the last hello that it has taken
    uint32_t events = 0;  // that the epoll has for its socket
  };
  struct Peer {
    Routes routes;
    Serials opened;  // The rank's connections, so that a late hello does not revive one.
    uint32_t last_number = 0;
    bool orphaned = false, lasting = false;
    double parked_at = 0, invited_at = 0;
    double round_trip = 0;
    std::string black_hole;  // The address whose large packets do not arrive, if there is one.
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

  static Key key_of(int rank, uint32_t number) { return Key(rank) << 32 | number; }
  static int rank_of(Key key) { return int(key >> 32); }
  static bool is_data(Key key) { return uint32_t(key) != 0; }
  Peer& peer_of(Key key) { return peers_[rank_of(key)]; }
  const std::shared_ptr<Connection>& notes(int rank) { return entries_.at(key_of(rank, 0)).connection; }
  bool is_own(Key key) const { return (uint32_t(key) % 2 == 1) == (rank_ > rank_of(key)); }
  std::vector<Key> keys_of(int rank) const;

  SharedConnection add(Key key, const Description& description);
  Entry* find_or_welcome(Key key, const Description& description);
  void want(Key key, Entry& entry, double delay);
  void unwant(Key key, Entry& entry);
  void tend(Key key, bool ending);
  void dial(Key key, Entry& entry);
  void advance_dial(Key key, Entry& entry);
  void attach(Key key, Entry& entry, Socket socket);
  void look(Key key, Entry& entry, double now);

  // parking.cc
  bool is_idle(int rank, double now);
  void park(int rank);
  void note_descriptor(int fd);

  Owner& owner_;
  Authenticator& authenticator_;
  Epoll& epoll_;
  const int rank_;
  std::vector<Place> places_;
  std::vector<std::string> interfaces_;
  std::unordered_map<int, Peer> peers_;
  std::map<Key, Entry> entries_;
  std::set<Key> wanting_;
  const std::shared_ptr<Releases> releases_ = std::make_shared<Releases>();
  size_t slack_ = 0;
  double next_look_ = 0, next_parking_ = 0;
  bool is_short_ = false;  // of descriptors
};

}  // namespace pycoll::tcp

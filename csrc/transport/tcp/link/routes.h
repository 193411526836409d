// The ways to one rank's port, and what came of trying them. Like the state machines of liveness/, it has no clock, but
// it needs socket addresses.
#pragma once
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "transport/tcp/link/dial.h"

namespace pycoll::tcp {

// Where a rank can be reached.
struct Place {
  std::string name;                // of its host, for people
  std::vector<std::string> hosts;  // addresses, the most promising first; none: the rank is no member any more
  uint16_t port = 0;
  std::vector<std::string> rails{};    // addresses that data go to at the same time; none: to the one that was reached
  std::vector<std::string> unbound{};  // addresses of its machine at which it does not listen
  // Bytes by which a port that several listeners share passes a caller on to this rank; "": the port is its own. Such a
  // port may lie behind a proxy, and takes no datagrams.
  std::string prefix{};
  // Where the network that the user named leads to the rank. `hosts` then serve only if no connection comes about
  // there.
  std::vector<Address> named{};
};

class Routes {
 public:
  // interfaces: by which this rank's data leave, all at the same time; none: by the system's choice.
  void set_place(Place place, std::vector<std::string> interfaces);
  bool has_place() const { return !place_.hosts.empty(); }
  const Place& place() const { return place_; }
  // How many ways data may take at the same time.
  size_t rails() const { return std::max({size_t(1), interfaces_.size(), place_.rails.size()}); }
  // How many attempts would try each address once.
  size_t round() const { return addresses_.size(); }

  // For that attempt, from 0, of a connection. stream: its number if it is for data, which take the rails in turn.
  Route route(size_t attempt, std::optional<size_t> stream) const;
  // Where the rank most likely is.
  const Address& best() const { return addresses_.front(); }
  // Whether the rank has proven itself at best(), has announced that address, or has called from one of its own.
  bool is_trusted() const;
  // Whether the rank had to call because this one's calls did not get through.
  bool is_undialable() const { return undialable_ && !verified_; }

  // The control connection is about to be dialed. patience: seconds from its first dial in which the named network has
  // no rival, so that neither a lost packet nor a slow line decides which one data take.
  void note_attempt(size_t attempt, double now, double patience);
  // Full packets have passed both ways. If that was on the named network, an outage of it is waited out.
  void note_open() { has_opened_ = true; }
  void note_answer(const Route& route);
  void note_failure(const Dial& dial);
  // outran: this rank had been calling in vain for a while.
  void note_caller(const Address& source, bool outran);
  // Of all addresses that failed, the most promising first.
  std::string troubles() const;
  // A sentence if the rank has answered outside the named network, else "".
  const std::string& detour() const { return detour_; }

 private:
  void order_addresses();

  Place place_;
  std::vector<std::string> interfaces_;
  std::vector<Address> addresses_;  // the most promising first
  size_t preferred_ = 0;            // So many of them are named, have answered, or have called.
  std::optional<double> first_dial_;
  std::optional<size_t> fallback_;  // the attempt from which all addresses are tried
  bool has_opened_ = false, was_mute_ = false;
  std::string detour_;
  std::optional<Address> verified_;
  std::string caller_;  // whence the rank has first called
  bool undialable_ = false;
  std::map<std::string, std::string> troubles_;  // by address
};

}  // namespace pycoll::tcp

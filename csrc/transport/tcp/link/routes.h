// The routes to one rank's port, and the results of dialling them. Like the state machines of liveness/, it has no
// clock, but it needs socket addresses.
#pragma once
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "transport/tcp/link/dial.h"

namespace pycoll::tcp {

// The addresses at which a rank can be reached.
struct Place {
  std::string name;                // the host's name, for messages
  std::vector<std::string> hosts;  // addresses, the most promising first; none: the rank is no member any more
  uint16_t port = 0;
  std::vector<std::string> rails{};    // addresses that data go to at the same time; none: to the one that was reached
  std::vector<std::string> unbound{};  // addresses of its machine at which it does not listen
  // The bytes that make a shared port forward a caller to this rank, or "" if the port is its own. A shared port may
  // lie behind a proxy, and takes no datagrams.
  std::string prefix{};
  // The rank's addresses on the network that the user named. `hosts` are then only a fallback.
  std::vector<Address> named{};
};

class Routes {
 public:
  // Sets the rank's addresses, and the interfaces by which data leave in parallel. Without any, the system chooses.
  void set_place(Place place, std::vector<std::string> interfaces);
  bool has_place() const { return !place_.hosts.empty(); }
  const Place& place() const { return place_; }
  // Returns how many routes data may take in parallel.
  size_t rails() const { return std::max({size_t(1), interfaces_.size(), place_.rails.size()}); }
  // Returns how many attempts would try each address once.
  size_t round() const { return addresses_.size(); }

  // Returns the route for a connection's attempt, counted from 0. Data connections rotate over the rails by `stream`.
  Route route(size_t attempt, std::optional<size_t> stream) const;
  // Returns the rank's most likely address.
  const Address& best() const { return addresses_.front(); }
  // Whether the rank has proven itself at best(), has announced that address, or has called from one of its own.
  bool is_trusted() const;
  // Whether the rank had to call because this one's calls did not get through.
  bool is_undialable() const { return undialable_ && !verified_; }

  // Records a dial of the control connection. For `patience` seconds after the first, only the named network is tried,
  // so that neither a lost packet nor a slow link decides which network data take.
  void note_attempt(size_t attempt, double now, double patience);
  // Records that full-size packets have passed both ways. If that was on the named network, its outage is waited out.
  void note_open() { has_opened_ = true; }
  void note_answer(const Route& route);
  void note_failure(const Dial& dial);
  // Records the address from which the rank has dialled. `outran` means that this rank's own dials had been failing.
  void note_caller(const Address& source, bool outran);
  // Describes the failures at all addresses, the most promising first.
  std::string troubles() const;
  // Returns a sentence if the rank has answered outside the named network, else "".
  const std::string& detour() const { return detour_; }

 private:
  void order_addresses();

  Place place_;
  std::vector<std::string> interfaces_;
  std::vector<Address> addresses_;  // the most promising first
  size_t preferred_ = 0;            // how many of them are named, have answered, or have dialled in
  std::optional<double> first_dial_;
  std::optional<size_t> fallback_;  // the attempt from which all addresses are tried
  bool has_opened_ = false, was_mute_ = false;
  std::string detour_;
  std::optional<Address> verified_;
  std::string caller_;  // the source address of the rank's first dial
  bool undialable_ = false;
  std::map<std::string, std::string> troubles_;  // by address
};

}  // namespace pycoll::tcp

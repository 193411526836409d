// Which ranks belong to a link: how they enter it, at its start or by a join, and how former members are dropped.
#pragma once
#include <deque>
#include <set>
#include <string>
#include <vector>

#include "transport/tcp/link/routes.h"

namespace pycoll {
class TcpLink;
}

namespace pycoll::tcp {

class Roster {
 public:
  explicit Roster(TcpLink& link) : link_(link) {}

  // Makes room for joining ranks before they connect. Rank numbers are never reused.
  void grow(int size);
  // Starts to connect to the neighbours among the ranks from `first_new` on, or to all neighbours if this rank is new.
  // All ranks call it, with `places` in rank order. Data leaves by all `interfaces` at once, or else by the system's
  // route.
  void connect(std::vector<Place> places, const std::vector<std::string>& interfaces = {}, int first_new = 0);
  // Waits until all have connected, or no further one has for `seconds`. Returns the first ranks that are missing, each
  // with what was tried and the likely cause. Warns once if a rank was reached outside the named network.
  std::vector<std::pair<int, std::string>> await_joined(double seconds);
  // Gives up a rank whose join has failed.
  void dismiss(int rank);

  // Whether all ranks outside `ranks` have ended or been given up.
  bool is_covered_by(const std::set<int>& ranks);
  // Returns the neighbours that have neither ended nor been given up.
  std::vector<int> neighbours();
  // Whether a rank that was given up may still have to be told so.
  bool has_strays();
  // Says goodbye to the rank and drops its connections. The link's mutex must be held.
  void detach(int rank);

 private:
  bool remains(int rank) const;
  void limit_strays();

  TcpLink& link_;                        // Its mutex guards the rest.
  std::deque<std::vector<int>> strays_;  // Each entry has the ranks that were given up between two admissions.
  bool has_warned_ = false;
};

}  // namespace pycoll::tcp

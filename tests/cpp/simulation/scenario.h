// A job and its faults, drawn from a seed. Cuts are one-way or two-way, and drop or reject. Some jobs have a NAT,
// packet loss or no UDP. Most have at most 7 ranks, so half of all use the sparse connections and gossip of large jobs
// from 5 ranks on.
#pragma once
#include "network.h"

namespace simulation {

struct Fault {
  enum class Kind : uint8_t { kill, pause, cut, reset, forget, proxy_restart, no_descriptors };
  Kind kind;
  double begin, end;
  int rank;  // It is killed, and other faults strike its host.
  Fate fate = Fate::pass;
  double share = 1;                // of the host's flows
  std::vector<bool> from{}, to{};  // the hosts whose packets meet that fate
  bool is_one_way = false;

  bool cuts(int source, int target) const {
    return !from.empty() && ((from[size_t(source)] && to[size_t(target)]) ||
                             (!is_one_way && from[size_t(target)] && to[size_t(source)]));
  }
  std::string describe() const;
};

struct Scenario {
  static constexpr double kLongestCompute = 1.5;

  // ranks: 0 draws from 3 to 64.
  Scenario(Random& random, int ranks);

  bool has(Fault::Kind kind) const;
  std::string describe() const;

  Network::Layout layout;
  int few;         // More ranks are connected sparsely, and gossip. A low value lets small jobs test that.
  bool continues;  // after a failure
  std::vector<int64_t> weights;
  std::vector<Fault> faults;  // in the order in which they begin
  double last_change = 0;

 private:
  Fault draw_fault(Random& random, double begin) const;
};

}  // namespace simulation

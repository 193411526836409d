// The routes of the multilevel algorithm. Each piece of an array has a home host, from which it spreads along a tree
// that enters every site and every host once. A sum takes the same tree backwards.
#pragma once
#include <bit>

#include "pattern/topology.h"

namespace pycoll::pattern {

// How a piece spreads on one level. Members are counted from its source.
struct Spread {
  enum Shape {
    chain,     // Nobody sends a piece twice, so it suits any shares.
    star,      // It takes one step, and loads the links evenly if the shares are equal.
    binomial,  // Like a star, it suits equal shares. It takes log n steps, with log n peers.
    two_trees  // It takes log n steps from a single source, with half of the pieces in each tree.
  } shape;

  size_t steps(size_t size) const {
    if (size <= 2 || shape == chain) return size - 1;
    return shape == star ? 1 : size_t(std::bit_width(size - 1));
  }

  // Calls edge(step, other member, is_outgoing), first for the member's parent.
  void edges(size_t member, size_t size, size_t piece, auto&& edge) const {
    if (size <= 2 || shape == chain) {
      if (member > 0) edge(member - 1, member - 1, false);
      if (member + 1 < size) edge(member, member + 1, true);
    } else if (shape == star) {
      if (member > 0) return edge(0, 0, false);
      for (size_t other = 1; other < size; ++other) edge(0, other, true);
    } else if (shape == binomial) {
      size_t step = size_t(std::bit_width(member));
      if (member > 0) edge(step - 1, member - std::bit_floor(member), false);
      for (; member + (size_t(1) << step) < size; ++step) edge(step, member + (size_t(1) << step), true);
    } else {
      const Place place = RootedDoubleTree{int(member), int(size), 0}.place(int(piece % 2));
      if (member > 0) edge(size_t(place.level - 1), size_t(place.parent), false);
      for (const int child : place.children)
        if (child != none) edge(size_t(place.level), size_t(child), true);
    }
  }
};

// One host's view of the routes.
class Multilevel {
 public:
  // Consecutive pieces that travel as one message.
  struct Hop {
    size_t host;
    bool is_outgoing;
    Range pieces;
  };
  struct Step {
    std::vector<Hop> hops;
    bool is_between_sites = false;
  };

  Layout pieces;  // of the array
  Range own{};    // the pieces whose home is this host
  std::vector<Step> steps;

  // `sites` is as in Topology, and `shares` has the range of the array whose home is each host. Each share is cut into
  // `parts` pieces, which enter a larger site through different hosts.
  Multilevel(Layout sites, size_t host, const Layout& shares, size_t parts, Spread inside, Spread between)
      : sites_(std::move(sites)),
        host_(host),
        site_(range_at(sites_, host)),
        inside_(inside),
        between_(between),
        period_(inside.steps(largest_of(sites_)) + 1) {
    // All sites get as many steps as the largest, so that they cross the slow links in the same ones.
    steps.resize((between.steps(sites_.size()) + 1) * period_ - 1);
    for (size_t step = period_ - 1; step < steps.size(); step += period_) steps[step].is_between_sites = true;
    for (size_t home = 0; home < shares.size(); ++home) {
      if (shares[home].count == 0) continue;
      if (home == host) own = {pieces.size(), parts};
      const size_t site = range_at(sites_, home);
      for (size_t part = 0; part < parts; ++part) {
        route(site, (home - sites_[site].begin) * parts + part, sites_[site].count * parts);
        pieces.push_back(part_of(shares[home], part, parts));
      }
    }
    // Each host begins with another peer.
    for (Step& step : steps) std::ranges::stable_sort(step.hops, {}, [&](const Hop& hop) { return hop.host - host; });
  }

 private:
  // Routes the next piece, which is number `index` of `count` in its home site.
  void route(size_t home, size_t index, size_t count) {
    const auto host_at = [&](size_t site, size_t member) {
      return sites_[site].begin + (index * sites_[site].count / count + member) % sites_[site].count;
    };
    // The end of a chain is the one host that has not sent the piece yet.
    const auto exit = [&](size_t site) {
      return host_at(site, inside_.shape == Spread::chain ? sites_[site].count - 1 : 0);
    };
    const size_t sites = sites_.size(), hosts = sites_[site_].count;
    size_t first = 0;  // the step from which the piece is in this site
    between_.edges((site_ + sites - home) % sites, sites, index, [&](size_t step, size_t other, bool is_outgoing) {
      const size_t site = (home + other) % sites, at = (step + 1) * period_ - 1;
      if (is_outgoing && host_ == exit(site_)) add(at, host_at(site, 0), true);
      if (!is_outgoing && host_ == host_at(site_, 0)) add(at, exit(site), false);
      if (!is_outgoing) first = at + 1;
    });
    inside_.edges(
        (host_ + hosts - host_at(site_, 0)) % hosts, hosts, index,
        [&](size_t step, size_t other, bool is_outgoing) { add(first + step, host_at(site_, other), is_outgoing); });
  }

  void add(size_t step, size_t host, bool is_outgoing) {
    for (Hop& hop : steps[step].hops)
      if (hop.host == host && hop.is_outgoing == is_outgoing && hop.pieces.end() == pieces.size())
        return void(++hop.pieces.count);
    steps[step].hops.push_back({host, is_outgoing, {pieces.size(), 1}});
  }

  const Layout sites_;
  const size_t host_, site_;
  const Spread inside_, between_;
  const size_t period_;
};

}  // namespace pycoll::pattern

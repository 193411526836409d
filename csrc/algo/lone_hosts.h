// A host with a slow uplink or downlink is a site by itself, a lone host. Its link carries the least if it owns no
// chunk of an allreduce: it then sends its array once, and receives the result once. In an allgather, and with tiles,
// it sends its part once to each other site, which passes it on. Short payloads on a distant link may go straight to
// all ranks instead, where that takes less time.
#pragma once
#include <span>
#include <vector>

#include "algo/collectives.h"
#include "pattern/topology.h"

namespace pycoll::algo {

// Returns the number of lone hosts if their links are assumed to be the slowest, and 0 otherwise.
int slow_hosts_of(const pattern::Topology& topology, LinkSpeed link);

// The members of an exchange that own its chunks, in ascending order. An empty list means all members.
using Owners = std::vector<int>;
// Returns the members that own chunks in a job with slow hosts. `members` are ranks of the topology.
Owners owners_among(const pattern::Topology& topology, std::span<const int> members);
// Expands one chunk per owner to one per member, where the other members' chunks are empty.
Layout layout_for(const Owners& owners, const Layout& chunks, int members);

// Whether a slow host saves more time by sending a payload once than the others need to pass it on.
bool forwarding_pays(size_t bytes, LinkSpeed link);
// Runs a dense allreduce or allgather in place, on multilevel's routes. `layout` is that of an allgather.
void multilevel_among(Kind kind, Net& net, const Owners& owners, Buffer x, const Layout& layout, Scratch& scratch);

}  // namespace pycoll::algo

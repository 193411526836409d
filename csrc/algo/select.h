// Pure functions that select an algorithm. The call's own choice comes first, then PYCOLL_ALGO, the tuned table and the
// default. The default is the cheapest by cost.h. sum_order.h has the rules inside the algorithms.
#pragma once
#include <vector>

#include "algo/registry.h"
#include "algo/sum_order.h"
#include "pattern/many_ranks.h"

namespace pycoll::algo {

using pattern::are_many;
using pattern::kFewRanks;

// Returns the cheapest of the rows that apply and have a cost. Every kind of call has such a row.
const Algorithm* cheapest_row(const SelectionInput& input, bool may_be_direct);
// Whether ranks share links, and "multilevel" may be the default.
bool suits_multilevel(const SelectionInput& input);
// Whether ranks compare their calls by recursive doubling, which completes a barrier or a short allreduce.
bool uses_doubling_handshake(const SelectionInput& input);
// Whether an alltoall of this size saves more in messages on rails than it loses in copies.
bool suits_rail_alltoall(size_t bytes, int ranks, int hosts, int largest_host);
// Whether "multilevel" lets the leaders of hosts or sites run the whole call.
bool goes_through_leaders(const SelectionInput& input);
// Returns the algorithm that the leaders use among themselves. `input` describes their own call.
Algo between_leaders(const SelectionInput& input);
// Returns the flat algorithm that algo= requests for a codec's exchange. The layout alone decides whether that exchange
// has two levels.
Algo on_one_level(Kind kind, Algo asked);
// Returns the algorithm that carries the payloads of `count` elements between `ranks` ranks on one level.
Algo for_payloads(const codec::Codec& codec, Kind kind, size_t count, int ranks, Algo asked);
// Whether a dense allreduce sums the codec's entries, and the call leaves its algorithm open.
bool is_summed_by_default(const codec::Codec& codec, Kind kind, Algo asked);

// One line of the measured table: `algo` is best for this kind, number of ranks and arrays, from `bytes` on.
struct Rule {
  Kind kind;
  Medium medium;
  int ranks;
  size_t bytes;
  Algo algo;               // automatic: the default
  bool on_device = false;  // measured with arrays on CUDA devices
};

class Table {
 public:
  Table() = default;
  explicit Table(std::vector<Rule> rules);
  // Returns the tuned row, or null if the table leaves the choice to the default.
  const Algorithm* lookup(const SelectionInput& input) const;

 private:
  std::vector<Rule> rules_;  // by bytes, ascending
};

// Whether a call may name input.asked.
bool accepts(const SelectionInput& input);
// Returns the row that runs for an accepted input. The same input is accepted with that row's name, too.
const Algorithm& choose(const SelectionInput& input, const Table& tuned = {});

}  // namespace pycoll::algo

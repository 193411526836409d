// Which algorithm runs: the call's, else PYCOLL_ALGO's, else the tuned table's, else the default. All of it is pure.
#pragma once
#include <vector>

#include "algo/registry.h"
#include "pattern/many_ranks.h"

namespace pycoll::algo {

using pattern::are_many;
using pattern::kFewRanks;

// For an allreduce of so many bytes over messages, where nothing was measured.
Algo suited(size_t bytes, int ranks);
// Whether one chunk a rank of so many bytes is too short to be worth a message of its own, in a job of many ranks.
bool is_latency_bound(size_t bytes, int ranks);
// For such an allreduce.
Algo in_few_rounds(size_t bytes);
// Bytes of a chunk of an alltoall of many ranks up to which it is passed on by others.
inline constexpr size_t kMostRelayed = 16 << 10;
// Bytes that are sent in so many seconds over the slowest line that is reckoned with.
constexpr size_t bytes_sent_in(double seconds) {
  return size_t(seconds * 12.5e6);  // 100 Mbit/s
}
// Whether ranks that share no memory can send their whole inputs to each other while they compare their calls.
bool is_one_shot(const SelectionInput& input);
// Whether ranks compare their calls by recursive doubling, which completes a barrier or a short allreduce.
bool uses_doubling_handshake(const SelectionInput& input);
// Whether sending to all peers at once beats a ring, for so many bytes of all chunks.
bool suits_pairwise(size_t bytes, int ranks, double round_trip);
// Whether an alltoall of so many bytes saves more in messages on rails than it loses in copies.
bool suits_rail_alltoall(size_t bytes, int ranks, int hosts, int largest_host);
bool can_be_multilevel(const SelectionInput& input);
// Whether "multilevel" lets the leaders of hosts or sites run the whole call.
bool goes_through_leaders(const SelectionInput& input);
// What they then use among themselves. The input is that of their own call.
Algo between_leaders(const SelectionInput& input);
// Whether "multilevel" sends partial sums of 16-bit floats in 16 bits.
bool sums_in_16_bits(const SelectionInput& input);
// What algo= asks of a codec's exchange. The layout alone decides whether that has two levels.
Algo on_one_level(Kind kind, Algo asked);
// How the payloads of `count` elements travel between `ranks` ranks on one level.
Algo for_payloads(const codec::Codec& codec, Kind kind, size_t count, int ranks, Algo asked);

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
  // Null where the table leaves the choice to the default.
  const Algorithm* lookup(const SelectionInput& input) const;

 private:
  std::vector<Rule> rules_;  // by bytes, ascending
};

// Whether a call may name input.asked.
bool accepts(const SelectionInput& input);
// The row that runs, for an input that is accepted. The same input is accepted with that row's name, too.
const Algorithm& choose(const SelectionInput& input, const Table& tuned = {});

}  // namespace pycoll::algo

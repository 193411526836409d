// Which algorithm runs: asked for by the call, else by the measured table, else by the shipped default.
#pragma once
#include <string>
#include <string_view>
#include <vector>

#include "core/signature.h"
#include "pattern/many_ranks.h"

namespace pycoll::algo {

using pattern::are_many;
using pattern::kFewRanks;

enum class Medium : uint8_t { shared, messages };  // memory common to all ranks, or not

// True if `algo` can be asked for with `kind`, and can run there. For many ranks the default has two more:
// hierarchical for reduce_scatter and allgather, and dissemination for alltoall.
bool supports(Algo algo, Kind kind, Medium medium);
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
// Halves are summed in f32 and rounded once by the algorithm itself; for others the caller widens them.
bool rounds_once(Algo algo, Kind kind, int ranks);
// Throws InvalidArgument, listing what there is.
Algo parse_algo(std::string_view name);
// Without nccl, which only arrays on devices have.
std::vector<std::string> names_for(Kind kind);

// One line of the measured table: `algo` is best for this kind, number of ranks and arrays, from `bytes` on.
struct Rule {
  Kind kind;
  Medium medium;
  int ranks;
  size_t bytes;
  Algo algo;
  bool on_device = false;  // measured with arrays on CUDA devices
};

struct Question {
  Kind kind;
  DType dtype;
  size_t bytes;  // allreduce, broadcast, reduce: of the array; others: of all ranks' chunks together
  int ranks;
  int nodes;  // over which the ranks are spread
  Medium medium;
  bool on_device = false;  // the arrays are on CUDA devices
  double round_trip = 0;   // Transport::round_trip()
};

class Table {
 public:
  Table() = default;
  explicit Table(std::vector<Rule> rules);
  Algo choose(const Question& question) const;

 private:
  std::vector<Rule> rules_;  // by bytes, ascending
};

}  // namespace pycoll::algo

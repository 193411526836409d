// Collectives on arrays that peers access in place: in shared memory, or for large arrays in private memory that the
// kernel lets them read.
#pragma once
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <vector>

#include "algo/collectives.h"
#include "comm/plan.h"

namespace pycoll {

// Memory with one part for each rank of the transport.
struct Region {
  std::shared_ptr<void> memory;
  std::vector<std::byte*> parts;           // each rank's part, at its address in this process
  size_t bytes = 0;                        // the size of one part
  std::function<void(Bytes)> detach = {};  // makes whole pages of host memory private to this process

  // Returns a region of consecutive parts, `stride` bytes each.
  static Region of(const std::shared_ptr<std::byte>& memory, size_t stride, int ranks) {
    Region region{memory, {}, stride};
    for (int rank = 0; rank < ranks; ++rank) region.parts.push_back(memory.get() + size_t(rank) * stride);
    return region;
  }
};

// A rank's arrays, as offsets in regions that its peers have mapped. Region 0 means private memory, and addresses.
struct ArrayLocation {
  uint32_t in_region = 0, out_region = 0;
  uint64_t in = 0, out = 0;
  Device device = {};
  bool offered = false;   // Peers should read the private input through the kernel.
  bool captured = false;  // The call is captured into a CUDA graph.
};
using Locations = std::vector<ArrayLocation>;  // by rank

// Whether a call is long enough for zero copy. Shorter arrays are copied even if peers could read them in place.
inline bool tries_zero_copy(const Plan& plan) {
  return plan.bytes >= (8 << 10) && plan.algo() == Algo::direct;
}

class ZeroCopy {
 public:
  explicit ZeroCopy(Transport& transport) : transport_(transport) {}

  // All ranks add and release the same regions. Any thread may call these two.
  void add_region(uint32_t id, Region region);
  void release_region(uint32_t id);

  ArrayLocation locate(const Call& call) const;
  // Returns pointers to all ranks' arrays, or nothing if one cannot be reached in place. All ranks decide alike.
  std::optional<algo::Places> resolve(const Call& call, const Locations& locations) const;
  // Runs a call on host memory, or returns false if its arrays cannot be resolved.
  bool run(const Call& call, const Locations& locations, Deadline deadline, Scratch& scratch);
  // Takes the arrays of a failed call out of the peers' reach, at the cost of one copy.
  void detach(const Call& call);

 private:
  void detach(uint32_t id, size_t offset, size_t bytes);

  Transport& transport_;
  std::map<uint32_t, Region> regions_;
  mutable std::mutex mutex_;  // guards the regions
};

}  // namespace pycoll

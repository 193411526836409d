// Tests whether kernels really write to and read from the memory that peers have shared. No kernel waits for another
// rank's, so lost writes show at once, and a busy machine or GPU cannot make the trial fail.
#pragma once
#include <vector>

#include "core/device_stream.h"
#include "device/peer_memory.h"

namespace pycoll {

class PeerTrial {
 public:
  // Returns how many bytes at the start of each rank's part the trial uses.
  static size_t bytes_for(size_t ranks);

  // Sets up a trial of `memory`, which all ranks have opened. `names` are their world ranks, and `rank` indexes them.
  PeerTrial(const PeerMemory& memory, std::vector<int> names, int rank, Deadline deadline);

  // These are the trial's steps, in order. All ranks finish one before any begins the next or uses the memory, which
  // the last step zeroes again. Each raises DeviceError if peer access does not work.
  void prepare();
  void transfer();
  void verify();

 private:
  enum Area { shown, written, read };  // by this rank for each peer; by each peer; by this rank from each peer
  std::byte* slot(size_t owner, Area area, size_t peer) const;
  size_t factor(size_t from, size_t to) const { return 1 + from * names_.size() + to; }

  const PeerMemory& memory_;
  const std::vector<int> names_;
  const size_t rank_;
  const Deadline deadline_;
};

}  // namespace pycoll

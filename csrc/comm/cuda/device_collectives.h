// Collectives on the arrays of one CUDA device.
// They run on the communicator's own stream, after the work that the caller's stream already has and before its later
// work. The host takes part: its threads forward data and wait for copies.
#pragma once
#include <deque>
#include <memory>
#include <vector>

#include "comm/cuda/device_runner.h"
#include "core/device_stream.h"
#include "device/bounce.h"
#include "device/staging.h"

namespace pycoll {

class DeviceCollectives {
 public:
  // `device` must be the calling thread's current device.
  DeviceCollectives(Device device, Routes host, const Planning& planning, std::vector<int> node_of,
                    const std::shared_ptr<NodeMemories>& memories);
  ~DeviceCollectives();

  void run(Call& call, Deadline deadline);
  // Waits until the device has finished all operations, and returns whether it has.
  bool finish(Deadline deadline);
  // Finishes, and returns scratch and pinned memory to the driver; false if the device is not done.
  bool close(Deadline deadline);
  // Stops the operations under way after a failure. Returns whether the device has ended them, and otherwise keeps
  // their arrays until it has.
  bool abandon();

  // These enclose the enqueueing of an operation on stream().
  void begin(const std::shared_ptr<Ordering>& ordering);
  void end(const std::shared_ptr<Ordering>& ordering, Deadline deadline, std::string_view operation);
  // Ends an operation that has raised while the device still has work of it, and keeps its arrays until that is done.
  void end_late(const std::shared_ptr<Ordering>& ordering);

  ZeroCopy& zero_copy() { return runner_.zero_copy(); }
  DeviceStream& stream() { return stream_; }
  SegmentPool& pinned() { return pinned_; }

 private:
  void release_arrays();
  void keep_arrays();
  void limit_lead(Deadline deadline, std::string_view operation);

  DeviceStream stream_;
  SegmentPool pinned_;  // for messages
  const std::shared_ptr<NodeMemories> memories_;
  const std::unique_ptr<Staging> world_, node_;  // node_ is null if there is none, or if it would equal world_.
  DeviceRunner runner_;
  std::vector<std::weak_ptr<Ordering>> begun_;       // calls between begin() and end()
  std::deque<std::shared_ptr<Ordering>> under_way_;  // asynchronous calls whose arrays the device still uses
  DeviceEvent mark_;                                 // recorded by limit_lead()
  uint64_t operations_ = 0;
};

}  // namespace pycoll

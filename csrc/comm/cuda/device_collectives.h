// Collectives on the arrays of one CUDA device.
//
// They run on a stream of the communicator's, behind what the caller's stream has been given, and ahead of what it is
// given next. The host takes part: it is the host's threads that pass data on, and that wait for copies.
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
  // The device is the calling thread's.
  DeviceCollectives(Device device, Routes host, const Planning& planning, std::vector<int> node_of,
                    const std::shared_ptr<NodeMemories>& memories);
  ~DeviceCollectives();

  void run(Call& call, Deadline deadline);
  // Waits until the device is done with all operations; false if it is not.
  bool finish(Deadline deadline);
  // Finishes, and returns scratch and pinned memory to the driver; false if the device is not done.
  bool close(Deadline deadline);
  // After a failure: nothing that is under way touches the arrays any more.
  void abandon();

  ZeroCopy& zero_copy() { return runner_.zero_copy(); }
  DeviceStream& stream() { return stream_; }
  SegmentPool& pinned() { return pinned_; }

 private:
  void release_arrays();
  void limit_lead(Deadline deadline, std::string_view operation);

  DeviceStream stream_;
  SegmentPool pinned_;  // for messages
  const std::shared_ptr<NodeMemories> memories_;
  const std::unique_ptr<Staging> world_, node_;  // node_: null where it is world_, or there is none
  DeviceRunner runner_;
  std::deque<std::shared_ptr<Ordering>> under_way_;  // asynchronous, with the arrays that the device still uses
  DeviceEvent mark_;                                 // of limit_lead()
  uint64_t operations_ = 0;
};

}  // namespace pycoll

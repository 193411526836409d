// Without a Multi-Process Service, the processes that share a device take turns on it: while a kernel of one runs, no
// kernel of another does. One that waits for another process keeps the device for the rest of its time slice.
#pragma once
#include <cstdint>

namespace stand_in {

// While this lives, it is this process's turn on the device. It does nothing unless STAND_IN_TURNS is set.
class Turn {
 public:
  explicit Turn(int device);
  ~Turn();
  Turn(const Turn&) = delete;
  Turn& operator=(const Turn&) = delete;
};

// For a kernel that waits: once its slice is over, other processes have their turn.
void end_slice_if_due();

}  // namespace stand_in

// Presents the user's residual in the form that algorithms need: f32, in the same memory as the arrays.
#pragma once
#include "core/buffer.h"
#include "core/scratch.h"

namespace pycoll {

class WorkingResidual {
 public:
  // `stream` is that of the arrays' device, or null for host arrays.
  explicit WorkingResidual(DeviceStream* stream) : moved_(stream), widened_(stream) {}

  // Returns the working form of `kept`, which has f32 or 16-bit floats, on the host or beside the arrays. A `kept`
  // without data means no residual.
  Buffer begin(Buffer kept);
  // Writes the updated residual back. A copy to host memory happens in stream order.
  void end();
  void trim(size_t keep);

 private:
  Scratch moved_, widened_;
  Buffer kept_, near_, wide_;  // near_ is in the same memory as the arrays.
};

}  // namespace pycoll

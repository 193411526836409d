// Error feedback as Python holds it.
#pragma once
#include <pybind11/pybind11.h>

#include <memory>
#include <optional>

#include "bind/borrow.h"
#include "codec/feedback.h"
#include "core/device_stream.h"

namespace pycoll::bind {

struct PyFeedback {
  codec::Feedback state;
  std::optional<Borrowed> array;  // holds the residual's memory
  // The event at which a device's residual was filled. The stream itself may be gone by the first call.
  std::shared_ptr<DeviceEvent> made;

  // `residual` is an array of f32 or bf16, or None.
  explicit PyFeedback(const py::object& residual);
};

}  // namespace pycoll::bind

#include "core/device_stream.h"

#include <sched.h>

#include <cassert>
#include <thread>

#include "core/error.h"
#include "core/interrupt.h"

namespace pycoll {
namespace {

thread_local DeviceStream* used_stream = nullptr;

constexpr double kLook = 0.02;   // seconds between two looks at signals
constexpr double kYield = 1e-4;  // before the thread rests: where others want this core, a yield takes a slice of time

}  // namespace

// Once a context is lost any call may fail. The next one that can raise says so.
OnDevice::~OnDevice() {
  try {
    if (!before_.is_host()) device_runtime().use(before_);
  } catch (const DeviceError&) {
  }
}

RelaxedCapture::~RelaxedCapture() {
  try {
    device_runtime().use_capture_mode(before_);
  } catch (const DeviceError&) {  // as above
  }
}

void DeviceEvent::wait(Deadline deadline, std::string_view operation) const {
  const auto began = Deadline::Clock::now();
  auto looked = began;
  while (!reached()) {
    const auto now = Deadline::Clock::now();
    if (now - began < std::chrono::duration<double>(kYield))
      sched_yield();
    else
      std::this_thread::sleep_for(std::chrono::microseconds(50));
    if (now - looked < std::chrono::duration<double>(kLook)) continue;
    looked = now;
    poll_interrupt();
    PYCOLL_CHECK_AS(Timeout, !deadline.passed() || reached(), operation,
                    ": the CUDA device had not done what was enqueued for it when the time was over");
  }
}

OnStream::OnStream(DeviceStream* stream) : device_(stream ? stream->device() : Device{}), before_(used_stream) {
  if (stream) used_stream = stream;
}

OnStream::~OnStream() {
  used_stream = before_;
}

DeviceStream& OnStream::current() {
  assert(used_stream);
  return *used_stream;
}

}  // namespace pycoll

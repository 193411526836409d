#include "core/device_stream.h"

#include <sched.h>

#include <cassert>
#include <cstdlib>
#include <thread>
#include <utility>

#include "core/error.h"
#include "core/interrupt.h"

namespace pycoll {
namespace {

thread_local DeviceStream* used_stream = nullptr;
thread_local const OnStream* running_operation = nullptr;

constexpr double kSignalCheckInterval = 0.02;  // seconds between two checks for signals
// Seconds of yielding before the thread sleeps. On a contended core, each yield costs a time slice.
constexpr double kYield = 1e-4;

double default_timeout() {
  const char* const setting = std::getenv("PYCOLL_TIMEOUT");
  const double seconds = setting ? std::atof(setting) : 0;
  return seconds > 0 ? seconds : 300;
}

}  // namespace

OnDevice::OnDevice(Device device, std::nothrow_t) noexcept {
  try {
    if (!device.is_host()) before_ = device_runtime().use(device);
  } catch (const DeviceError&) {
  }
}

// Once a context is lost, any call may fail. The next call that can raise reports that.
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

// Any CUDA call would otherwise create a context on the thread's current device.
DeviceEvent::~DeviceEvent() {
  const OnDevice on(device_, std::nothrow);
  device_runtime().destroy_event(event_);
}

void DeviceEvent::wait(Deadline deadline, std::string_view operation) const {
  deadline = deadline.renewed();  // The operation may have spent longer on a slow network.
  const auto began = Deadline::Clock::now();
  auto last_check = began;
  while (!reached()) {
    const auto now = Deadline::Clock::now();
    if (now - began < std::chrono::duration<double>(kYield))
      sched_yield();
    else
      std::this_thread::sleep_for(std::chrono::microseconds(50));
    if (now - last_check < std::chrono::duration<double>(kSignalCheckInterval)) continue;
    last_check = now;
    poll_interrupt();
    PYCOLL_CHECK_AS(Timeout, !deadline.passed() || reached(), operation,
                    ": the CUDA device had not done what was enqueued for it when the time was over");
  }
}

void DeviceStream::join_side_streams() noexcept try {
  const OnDevice on(device_);
  for (const auto& side : side_streams_) follow(*side);
} catch (const DeviceError&) {  // The device has failed, so nothing runs there any more.
}

OnStream::OnStream(DeviceStream* stream) : device_(stream ? stream->device() : Device{}), before_(used_stream) {
  if (stream) used_stream = stream;
}

OnStream::OnStream(DeviceStream* stream, Deadline deadline, std::string_view operation) : OnStream(stream) {
  deadline_ = deadline, operation_ = operation;
  outer_ = running_operation, running_operation = this;
}

OnStream::~OnStream() {
  used_stream = before_;
  if (deadline_) running_operation = outer_;
}

void await_stream(DeviceRuntime::Stream stream) {
  const RelaxedCapture relaxed;
  const OnStream* const on = running_operation;
  DeviceEvent end;
  end.record(stream);
  end.wait(on ? *on->deadline_ : Deadline::after(default_timeout()), on ? on->operation_ : "codec");
}

OnStream::Selection OnStream::switch_to(Selection selection) {
  return {std::exchange(used_stream, selection.stream), std::exchange(running_operation, selection.operation)};
}

DeviceStream& OnStream::current() {
  assert(used_stream);
  return *used_stream;
}

}  // namespace pycoll

// Streams and events for operations on device memory. Create and use them while their device is the calling thread's.
#pragma once
#include <memory>
#include <new>
#include <optional>
#include <string_view>
#include <vector>

#include "core/deadline.h"
#include "core/device_runtime.h"

namespace pycoll {

// Makes a device the calling thread's for this object's lifetime. For host memory it does nothing.
class OnDevice {
 public:
  explicit OnDevice(Device device) : before_(device.is_host() ? Device{} : device_runtime().use(device)) {}
  // Ignores a device that has failed, for use in destructors.
  OnDevice(Device device, std::nothrow_t) noexcept;
  ~OnDevice();
  OnDevice(const OnDevice&) = delete;
  OnDevice& operator=(const OnDevice&) = delete;

 private:
  Device before_;
};

// Keeps this thread's CUDA calls from invalidating any thread's graph capture, for this object's lifetime. CUDA
// otherwise ends a capture at a call that might concern it, such as an event query.
class RelaxedCapture {
 public:
  RelaxedCapture() : before_(device_runtime().use_capture_mode(kRelaxed)) {}
  ~RelaxedCapture();
  RelaxedCapture(const RelaxedCapture&) = delete;
  RelaxedCapture& operator=(const RelaxedCapture&) = delete;

 private:
  static constexpr int kRelaxed = 2;  // cudaStreamCaptureModeRelaxed
  const int before_;
};

// A CUDA event, which is reached once the work enqueued before its recording is done.
class DeviceEvent {
 public:
  DeviceEvent() : device_(device_runtime().owner(nullptr)), event_(device_runtime().create_event()) {}
  ~DeviceEvent();  // Any thread may destroy it.
  DeviceEvent(const DeviceEvent&) = delete;
  DeviceEvent& operator=(const DeviceEvent&) = delete;

  Device device() const { return device_; }
  void record(DeviceRuntime::Stream stream) { device_runtime().record(event_, stream); }
  // Makes the later work of `stream` wait for the event.
  void hold_up(DeviceRuntime::Stream stream) const { device_runtime().wait(stream, event_); }
  bool reached() const { return device_runtime().reached(event_); }
  // Waits until the event is reached. At the deadline it raises a Timeout that names `operation`.
  void wait(Deadline deadline, std::string_view operation) const;

 private:
  const Device device_;
  DeviceRuntime::Event event_;
};

// A stream on one device. It is pycoll's own, unless it is borrowed from the caller.
class DeviceStream {
 public:
  explicit DeviceStream(Device device) : device_(device), stream_(device_runtime().create_stream()) {}
  DeviceStream(Device device, DeviceRuntime::Stream borrowed) : device_(device), stream_(borrowed), is_own_(false) {}
  ~DeviceStream() {
    if (is_own_) device_runtime().destroy_stream(stream_);
  }
  DeviceStream(const DeviceStream&) = delete;
  DeviceStream& operator=(const DeviceStream&) = delete;

  Device device() const { return device_; }
  DeviceRuntime::Stream handle() const { return stream_; }
  // Makes this stream's later work wait for the work that `other` has so far.
  void follow(DeviceRuntime::Stream other) {
    event_.record(other);
    event_.hold_up(stream_);
  }
  void follow(const DeviceStream& other) { follow(other.stream_); }
  // Makes the later work of `other` wait for the work that this stream has so far.
  void lead(DeviceRuntime::Stream other) {
    event_.record(stream_);
    event_.hold_up(other);
  }
  // Waits until all that was enqueued is done.
  void synchronize(Deadline deadline, std::string_view operation) {
    event_.record(stream_);
    event_.wait(deadline, operation);
  }
  // Returns a new stream that lives as long as this one, for work that runs beside this stream's and on its memory.
  DeviceStream& add_side_stream() { return *side_streams_.emplace_back(std::make_unique<DeviceStream>(device_)); }
  // Follows the side streams. An operation that ends early has not done that itself.
  void join_side_streams() noexcept;

 private:
  const Device device_;
  DeviceRuntime::Stream stream_;
  const bool is_own_ = true;
  DeviceEvent event_;
  std::vector<std::unique_ptr<DeviceStream>> side_streams_;
};

// Selects a stream and its device for this object's lifetime. The thread's copies and sums of device memory are then
// enqueued on that stream. With a null stream it does nothing.
class OnStream {
 public:
  explicit OnStream(DeviceStream* stream);
  // Also sets the operation whose deadline await_stream() uses.
  OnStream(DeviceStream* stream, Deadline deadline, std::string_view operation);
  ~OnStream();
  OnStream(const OnStream&) = delete;
  OnStream& operator=(const OnStream&) = delete;

  static DeviceStream& current();

  // What the thread's innermost objects have selected. Each fiber has its own.
  struct Selection {
    DeviceStream* stream = nullptr;
    const OnStream* operation = nullptr;
  };
  // Replaces the thread's selection, and returns the former one.
  static Selection switch_to(Selection selection);

 private:
  const OnDevice device_;
  DeviceStream* const before_;
  std::optional<Deadline> deadline_;
  std::string_view operation_;
  const OnStream* outer_ = nullptr;  // the operation that this one interrupts

  friend void await_stream(DeviceRuntime::Stream stream);
};

// Waits for a stream of the thread's device, until the deadline of the thread's operation, or else for PYCOLL_TIMEOUT.
// Call it before a copy to or from pageable memory, which would wait for the stream without a deadline.
void await_stream(DeviceRuntime::Stream stream);

// Returns the stream on which this thread enqueues its work on device memory.
inline DeviceRuntime::Stream current_stream() {
  return OnStream::current().handle();
}

}  // namespace pycoll

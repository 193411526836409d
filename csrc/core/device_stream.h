// The streams that an operation on a device's memory is made of. All is made and used while its device is the calling
// thread's.
#pragma once
#include <new>
#include <optional>
#include <string_view>

#include "core/deadline.h"
#include "core/device_runtime.h"

namespace pycoll {

// Makes a device the calling thread's while this lives. None is changed for memory of the host.
class OnDevice {
 public:
  explicit OnDevice(Device device) : before_(device.is_host() ? Device{} : device_runtime().use(device)) {}
  // For destructors: a device that has failed is left alone.
  OnDevice(Device device, std::nothrow_t) noexcept;
  ~OnDevice();
  OnDevice(const OnDevice&) = delete;
  OnDevice& operator=(const OnDevice&) = delete;

 private:
  Device before_;
};

// While this lives, calls of the thread do no harm to CUDA graphs that are being captured, by it or by others: CUDA
// ends a capture when it sees a call that could be meant for it, such as the question whether an event was reached.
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

// A point in a stream: behind all that was enqueued there when it was recorded.
class DeviceEvent {
 public:
  DeviceEvent() : device_(device_runtime().owner(nullptr)), event_(device_runtime().create_event()) {}
  ~DeviceEvent();  // Any thread may destroy it.
  DeviceEvent(const DeviceEvent&) = delete;
  DeviceEvent& operator=(const DeviceEvent&) = delete;

  Device device() const { return device_; }
  void record(DeviceRuntime::Stream stream) { device_runtime().record(event_, stream); }
  // What is enqueued on `stream` from now on runs behind the event.
  void hold_up(DeviceRuntime::Stream stream) const { device_runtime().wait(stream, event_); }
  bool reached() const { return device_runtime().reached(event_); }
  // Raises Timeout, which names `operation`.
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
  // What is enqueued here from now on runs behind what `other` has been given so far.
  void follow(DeviceRuntime::Stream other) {
    event_.record(other);
    event_.hold_up(stream_);
  }
  void follow(const DeviceStream& other) { follow(other.stream_); }
  // The other way round.
  void lead(DeviceRuntime::Stream other) {
    event_.record(stream_);
    event_.hold_up(other);
  }
  // Waits until all that was enqueued is done.
  void synchronize(Deadline deadline, std::string_view operation) {
    event_.record(stream_);
    event_.wait(deadline, operation);
  }

 private:
  const Device device_;
  DeviceRuntime::Stream stream_;
  const bool is_own_ = true;
  DeviceEvent event_;
};

// While this lives, the stream's device is the calling thread's, and what the thread does to memory of a device
// (copies, sums) is enqueued on the stream. Nothing changes where there is no stream.
class OnStream {
 public:
  explicit OnStream(DeviceStream* stream);
  // The same for an operation, whose deadline holds for await_stream().
  OnStream(DeviceStream* stream, Deadline deadline, std::string_view operation);
  ~OnStream();
  OnStream(const OnStream&) = delete;
  OnStream& operator=(const OnStream&) = delete;

  static DeviceStream& current();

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

// Where the thread enqueues what it does to memory of a device.
inline DeviceRuntime::Stream current_stream() {
  return OnStream::current().handle();
}

}  // namespace pycoll

// torch's streams, events and devices, as autograd, futures and torch.Stream use them. A stream's id is its handle; 0
// is the default stream, as it is in torch.
#include <c10/core/impl/DeviceGuardImplInterface.h>

#include <array>

#include "device.h"

namespace stand_in_tensors {
namespace {

thread_local std::array<cudaStream_t, 16> streams{};

cudaStream_t handle_of(const c10::Stream& stream) {
  return reinterpret_cast<cudaStream_t>(stream.id());
}

c10::Stream stream_at(cudaStream_t handle, int device) {
  return c10::Stream(c10::Stream::UNSAFE, c10::Device(c10::kCUDA, c10::DeviceIndex(device)),
                     reinterpret_cast<c10::StreamId>(handle));
}

struct Guard final : c10::impl::DeviceGuardImplInterface {
  using Device = c10::Device;
  using Stream = c10::Stream;

  c10::DeviceType type() const override { return c10::kCUDA; }
  Device getDevice() const override { return {c10::kCUDA, c10::DeviceIndex(device_at(-1))}; }
  void setDevice(Device device) const override {
    if (device.has_index()) CUDA_CALL(cudaSetDevice(device.index()));
  }
  void uncheckedSetDevice(Device device) const noexcept override { cudaSetDevice(device.index()); }
  Device exchangeDevice(Device device) const override {
    const Device before = getDevice();
    setDevice(device);
    return before;
  }
  c10::DeviceIndex deviceCount() const noexcept override {
    int count = 0;
    return cudaGetDeviceCount(&count) == cudaSuccess ? c10::DeviceIndex(count) : c10::DeviceIndex(0);
  }

  Stream getStream(Device device) const override {
    const int index = device_at(device.index());
    return stream_at(streams[size_t(index)], index);
  }
  Stream getDefaultStream(Device device) const override { return stream_at(nullptr, device_at(device.index())); }
  Stream getNewStream(Device device, int priority) const override {
    const OnDevice on(device_at(device.index()));
    cudaStream_t made;  // for good, as torch's are
    CUDA_CALL(cudaStreamCreateWithPriority(&made, cudaStreamNonBlocking, priority));
    return stream_at(made, device_at(device.index()));
  }
  Stream getStreamFromGlobalPool(Device device, bool) const override { return getNewStream(device, 0); }
  Stream exchangeStream(Stream stream) const override {
    const Stream before = getStream(stream.device());
    streams[size_t(stream.device_index())] = handle_of(stream);
    return before;
  }
  void* getStreamNativeHandle(const Stream stream) const override { return handle_of(stream); }
  bool queryStream(const Stream& stream) const override {
    const OnDevice on(stream.device_index());
    return is_done(cudaStreamQuery(handle_of(stream)));
  }
  void synchronizeStream(const Stream& stream) const override {
    const OnDevice on(stream.device_index());
    CUDA_CALL(cudaStreamSynchronize(handle_of(stream)));
  }
  void synchronizeDevice(const c10::DeviceIndex device) const override {
    const OnDevice on(device_at(device));
    CUDA_CALL(cudaDeviceSynchronize());
  }

  void record(void** event, const Stream& stream, const c10::DeviceIndex, const c10::EventFlag flag) const override {
    const OnDevice on(stream.device_index());
    const bool timed = flag != c10::EventFlag::PYTORCH_DEFAULT;
    if (!*event)
      CUDA_CALL(cudaEventCreateWithFlags(reinterpret_cast<cudaEvent_t*>(event),
                                         timed ? cudaEventDefault : cudaEventDisableTiming));
    CUDA_CALL(cudaEventRecord(static_cast<cudaEvent_t>(*event), handle_of(stream)));
  }
  void block(void* event, const Stream& stream) const override {
    const OnDevice on(stream.device_index());
    if (event) CUDA_CALL(cudaStreamWaitEvent(handle_of(stream), static_cast<cudaEvent_t>(event), 0));
  }
  bool queryEvent(void* event) const override {
    return !event || is_done(cudaEventQuery(static_cast<cudaEvent_t>(event)));
  }
  void synchronizeEvent(void* event) const override {
    if (event) CUDA_CALL(cudaEventSynchronize(static_cast<cudaEvent_t>(event)));
  }
  double elapsedTime(void* begin, void* end, const c10::DeviceIndex) const override {
    float milliseconds;
    CUDA_CALL(cudaEventElapsedTime(&milliseconds, static_cast<cudaEvent_t>(begin), static_cast<cudaEvent_t>(end)));
    return milliseconds;
  }
  void destroyEvent(void* event, const c10::DeviceIndex) const noexcept override {
    if (event) cudaEventDestroy(static_cast<cudaEvent_t>(event));
  }

 private:
  static bool is_done(cudaError_t answer) {
    if (answer == cudaErrorNotReady)
      cudaGetLastError();
    else
      CUDA_CALL(answer);
    return answer == cudaSuccess;
  }
};
C10_REGISTER_GUARD_IMPL(CUDA, Guard)

}  // namespace

int device_at(c10::DeviceIndex index) {
  if (index >= 0) return index;
  int device;
  CUDA_CALL(cudaGetDevice(&device));
  return device;
}

cudaStream_t current_stream(int device) {
  return streams[size_t(device)];
}

}  // namespace stand_in_tensors

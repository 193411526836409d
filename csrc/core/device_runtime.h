// What the core needs of CUDA: memory, streams, events, and the kernels that reduce. The module _cuda implements it and
// sets it when it is imported, so that nothing here is linked to CUDA.
// A method that takes a stream enqueues its work and returns. Calls raise DeviceError. Pinned memory is host memory
// that every device accesses in place, though maybe at another address.
#pragma once
#include <array>
#include <cstddef>
#include <span>
#include <string>

#include "core/buffer.h"
#include "core/device_meeting.h"
#include "core/op.h"

namespace pycoll {

class DeviceRuntime {
 public:
  using Stream = void*;  // a cudaStream_t
  using Event = void*;   // a cudaEvent_t

  virtual ~DeviceRuntime() = default;

  // Sets the calling thread's device, and returns the previous one. It returns the host if this process has not used
  // the previous device, since switching back to that would create a context.
  virtual Device use(Device device) = 0;
  // Returns the device that owns the memory, or the host if CUDA does not know it. For null it returns the calling
  // thread's device.
  virtual Device owner(const std::byte* memory) = 0;
  // Returns a device on which this process has a context, preferably the calling thread's, or else the host.
  virtual Device any_used() = 0;
  // Returns the device's PCI address, such as "0000:3b:00.0", which does not depend on this process's numbering.
  virtual std::string bus_address(Device device) = 0;
  virtual uint32_t multiprocessors(Device device) = 0;
  // Whether kernels of this process run at the same time as those of others, by a Multi-Process Service.
  virtual bool has_mps(Device device) = 0;

  // Loads the kernels onto the calling thread's device. It waits for running kernels, as the first launch of each
  // would.
  virtual void load_kernels() = 0;

  // Creates a stream that waits for no other stream, not even the default one.
  virtual Stream create_stream() = 0;
  virtual void destroy_stream(Stream stream) noexcept = 0;
  virtual Event create_event() = 0;
  virtual void destroy_event(Event event) noexcept = 0;
  virtual void record(Event event, Stream stream) = 0;
  virtual void wait(Stream stream, Event event) = 0;  // The stream waits, not the caller.
  virtual bool reached(Event event) = 0;              // It raises the errors of earlier work.

  // Allocate and free memory for the work that is enqueued on the stream between the two calls. It is aligned to 256
  // bytes.
  virtual std::byte* allocate(size_t bytes, Stream stream) = 0;
  virtual void release(std::byte* memory, Stream stream) noexcept = 0;
  // Returns released memory of the calling thread's device to the driver. Wait for the releasing stream first.
  virtual void trim_pool() = 0;
  // Memory of the calling thread's device that other processes of the machine can open by its IPC handle. They must
  // close it before it is released.
  using Handle = std::array<std::byte, 64>;
  virtual std::byte* allocate_shared(size_t bytes) = 0;
  virtual void release_shared(std::byte* memory) noexcept = 0;
  virtual Handle share(std::byte* memory) = 0;
  virtual std::byte* open(const Handle& handle) = 0;
  virtual void close(std::byte* memory) noexcept = 0;
  // Shared device memory as a file descriptor that processes pass to each other, for drivers that cannot open IPC
  // handles. Each process maps it on at most one device, and it is freed once none has it mapped. The caller must close
  // the descriptor.
  struct File {
    std::byte* memory;
    int descriptor;
  };
  virtual File allocate_file(size_t bytes) = 0;
  virtual std::byte* map_file(int descriptor, size_t bytes) = 0;
  virtual void unmap_file(std::byte* memory, size_t bytes) noexcept = 0;
  // Pins host memory, and returns its address for kernels. Copies accept either address.
  virtual std::byte* pin(std::byte* memory, size_t bytes) = 0;
  virtual void unpin(std::byte* memory) noexcept = 0;

  // Copies device memory. Either side may be pinned host memory instead.
  virtual void copy(std::byte* dst, const std::byte* src, size_t bytes, Stream stream) = 0;
  virtual void fill(std::byte* memory, std::byte value, size_t bytes, Stream stream) = 0;

  // Whether the stream is being captured into a CUDA graph.
  virtual bool captured(Stream stream) = 0;
  // Sets the calling thread's cudaStreamCaptureMode, and returns the previous one.
  virtual int use_capture_mode(int mode) = 0;

  // Launches one kernel that synchronizes with the other ranks and then copies. The earlier work of all their streams
  // is then complete and visible, so without copies this is a barrier.
  virtual void copy_with_peers(const DeviceExchange& exchange, std::span<const DeviceCopy> copies, Stream stream) = 0;
  // Launches one kernel that synchronizes with the other ranks, runs reduce_all, and also writes the result to each of
  // `also`.
  virtual void reduce_with_peers(const DeviceExchange& exchange, Buffer dst, std::span<std::byte* const> also,
                                 std::span<const std::byte* const> srcs, ReduceOp op, int divisor, Stream stream) = 0;
  // Launches one kernel that runs the pipeline's steps.
  virtual void run_pipeline(const DevicePipeline& pipeline, Stream stream) = 0;

  // The kernels of kernels/reduce.h, with the same bits. Sources may be pinned, at the address that pin() gave.
  virtual void reduce_all(Buffer dst, std::span<const std::byte* const> srcs, ReduceOp op, int divisor,
                          Stream stream) = 0;
  virtual void scale_into(Buffer dst, ConstBuffer src, double factor, Stream stream) = 0;
  virtual void widen_into(float* dst, ConstBuffer src, Stream stream) = 0;
  virtual void narrow_into(Buffer dst, const float* src, Stream stream) = 0;
};

// Returns the implementation. Raises DeviceError if none was set.
DeviceRuntime& device_runtime();
bool has_device_runtime();
void set_device_runtime(DeviceRuntime* runtime);

}  // namespace pycoll

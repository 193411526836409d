// What the core needs of CUDA: memory, streams, events, and the kernels that reduce. The module _cuda implements it and
// sets it when it is imported, so that nothing here is linked to CUDA.
//
// Whatever takes a stream is enqueued on it and returns. Calls raise DeviceError. Memory that is pinned is host memory
// that every device reads and writes where it is, though maybe at another address.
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

  // Makes a device the calling thread's; returns the one that was, or none where this process has not used that: to go
  // back there would make a context.
  virtual Device use(Device device) = 0;
  // Who has the memory: a device, or the host, which has all that CUDA does not know. Of null: the calling thread's
  // device.
  virtual Device owner(const std::byte* memory) = 0;
  // A device on which this process has a context, the calling thread's if that has one; else the host.
  virtual Device any_used() = 0;
  // Where the machine has it, whatever number this process gives it: "0000:3b:00.0".
  virtual std::string bus_address(Device device) = 0;
  virtual uint32_t multiprocessors(Device device) = 0;
  // Whether kernels of this process run at the same time as those of others, by a Multi-Process Service.
  virtual bool has_mps(Device device) = 0;

  // Onto the calling thread's device. It waits for the kernels that run there, as the first launch of each would.
  virtual void load_kernels() = 0;

  // Streams wait for no other stream, the default one included.
  virtual Stream create_stream() = 0;
  virtual void destroy_stream(Stream stream) noexcept = 0;
  virtual Event create_event() = 0;
  virtual void destroy_event(Event event) noexcept = 0;
  virtual void record(Event event, Stream stream) = 0;
  virtual void wait(Stream stream, Event event) = 0;  // the stream does, not the caller
  virtual bool reached(Event event) = 0;              // raises what failed before it

  // For what is enqueued on the stream between the two calls. Aligned to 256 bytes.
  virtual std::byte* allocate(size_t bytes, Stream stream) = 0;
  virtual void release(std::byte* memory, Stream stream) noexcept = 0;
  // Returns released memory of the calling thread's device to the driver. Wait for the releasing stream first.
  virtual void trim_pool() = 0;
  // Of the calling thread's device, for other processes of the machine too: by its handle they open it, and they close
  // it before it is released.
  using Handle = std::array<std::byte, 64>;
  virtual std::byte* allocate_shared(size_t bytes) = 0;
  virtual void release_shared(std::byte* memory) noexcept = 0;
  virtual Handle share(std::byte* memory) = 0;
  virtual std::byte* open(const Handle& handle) = 0;
  virtual void close(std::byte* memory) noexcept = 0;
  // The same where the driver lets nobody open a handle: as a file, whose descriptor processes pass to each other. Each
  // maps it, at most one device of a process; the memory goes when none has it mapped any more. The descriptor is the
  // caller's to close.
  struct File {
    std::byte* memory;
    int descriptor;
  };
  virtual File allocate_file(size_t bytes) = 0;
  virtual std::byte* map_file(int descriptor, size_t bytes) = 0;
  virtual void unmap_file(std::byte* memory, size_t bytes) noexcept = 0;
  // Returns the address at which kernels find the memory. Copies take both.
  virtual std::byte* pin(std::byte* memory, size_t bytes) = 0;
  virtual void unpin(std::byte* memory) noexcept = 0;

  // One of the two may be pinned.
  virtual void copy(std::byte* dst, const std::byte* src, size_t bytes, Stream stream) = 0;
  virtual void fill(std::byte* memory, std::byte value, size_t bytes, Stream stream) = 0;

  // Whether what the stream is given goes into a CUDA graph.
  virtual bool captured(Stream stream) = 0;
  // What a thread's calls do to captures that are under way, a cudaStreamCaptureMode: returns the one before.
  virtual int use_capture_mode(int mode) = 0;

  // In one kernel: meets the others, then copies. What streams were given before their kernels that meet is done by
  // then, and seen by what comes behind the meeting; so this is a barrier, where there is nothing to copy.
  virtual void copy_with_peers(const DeviceExchange& exchange, std::span<const DeviceCopy> copies, Stream stream) = 0;
  // In one kernel: meets the others, then does reduce_all and writes the result to each of `also` as well.
  virtual void reduce_with_peers(const DeviceExchange& exchange, Buffer dst, std::span<std::byte* const> also,
                                 std::span<const std::byte* const> srcs, ReduceOp op, int divisor, Stream stream) = 0;
  // In one kernel: the pipeline's steps.
  virtual void run_pipeline(const DevicePipeline& pipeline, Stream stream) = 0;

  // The contracts of kernels/reduce.h, to the bit. Sources may be pinned, at the address that pin() gave.
  virtual void reduce_all(Buffer dst, std::span<const std::byte* const> srcs, ReduceOp op, int divisor,
                          Stream stream) = 0;
  virtual void scale_into(Buffer dst, ConstBuffer src, double factor, Stream stream) = 0;
  virtual void widen_into(float* dst, ConstBuffer src, Stream stream) = 0;
  virtual void narrow_into(Buffer dst, const float* src, Stream stream) = 0;
};

// Raises DeviceError where none was set.
DeviceRuntime& device_runtime();
bool has_device_runtime();
void set_device_runtime(DeviceRuntime* runtime);

}  // namespace pycoll

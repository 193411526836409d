// Copies and fills.
#include <cstring>
#include <thread>

#include "runtime.h"
#include "settings.h"

using namespace stand_in;

namespace {

// What carries copies between host and device, one way: one copy at a time, each for as long as the bus would take.
class Engine {
 public:
  // put: when the copy was enqueued.
  template <class Work>
  void carry(size_t bytes, Clock::time_point put, const Work& work) {
    const auto ready = Clock::now();
    const std::lock_guard lock(mutex_);
    work();
    const double rate = settings().bus;
    if (rate <= 0) return;
    const std::chrono::duration<double> taken(double(bytes) / rate);
    // One that was there before the last was done comes as late as that one's thread has woken up, which a bus does
    // not.
    const bool follows = put < free_ && ready - free_ < kLate;
    free_ = (follows ? free_ : std::max(ready, free_)) + std::chrono::duration_cast<Clock::duration>(taken);
    std::this_thread::sleep_until(free_);
  }

 private:
  static constexpr std::chrono::milliseconds kLate{20};

  std::mutex mutex_;
  Clock::time_point free_;
};

struct Side {
  enum { device, pinned, pageable } kind;
  int number = -1;  // of the device
};

Side side_of(const void* at, size_t bytes, const Call& call) {
  if (runtime().memory.owns(reinterpret_cast<uintptr_t>(at)))
    return {Side::device, runtime().memory.want(at, bytes, call).device};
  return {runtime().host.is_pinned(at, bytes) ? Side::pinned : Side::pageable};
}

// An operation's address of memory, which it uses now. Host memory must still be what it was at the call.
template <class T>
T* reach(T* at, size_t bytes, Side side, const Call& call) {
  if (side.kind != Side::pageable) note(at, bytes, std::is_const_v<T> ? Access::read : Access::write);
  if (side.kind == Side::device) return DeviceMemory::shadow(at);
  if (side.kind == Side::pinned && !runtime().host.is_pinned(at, bytes))
    report(text("host memory at ", at, " was unregistered or freed before a copy of ", bytes, " bytes was done"),
           {call});
  return at;
}

struct Copy {
  void* to;
  const void* from;
  size_t bytes;
  cudaMemcpyKind kind;
};

void want_kind(cudaMemcpyKind kind, Side to, Side from) {
  const bool to_device = kind == cudaMemcpyHostToDevice || kind == cudaMemcpyDeviceToDevice,
             from_device = kind == cudaMemcpyDeviceToHost || kind == cudaMemcpyDeviceToDevice;
  refuse_if(kind < cudaMemcpyHostToHost || kind > cudaMemcpyDefault, cudaErrorInvalidMemcpyDirection);
  if (kind == cudaMemcpyDefault) return;
  refuse_if(to_device && to.kind == Side::pageable, cudaErrorInvalidValue);
  refuse_if(from_device && from.kind == Side::pageable, cudaErrorInvalidValue);
  refuse_if(!to_device && to.kind == Side::device, cudaErrorInvalidValue);
  refuse_if(!from_device && from.kind == Side::device, cudaErrorInvalidValue);
}

// Pageable memory is read before this returns, and written before it returns; all other memory when the stream comes to
// it. waits: the call returns when the copy is done, unless nothing of it is the host's.
void enqueue(Copy copy, Stream& stream, const Call& call, bool waits) {
  if (!copy.bytes) return;
  copy.to = runtime().host.host_address(copy.to), copy.from = runtime().host.host_address(copy.from);
  const Side to = side_of(copy.to, copy.bytes, call), from = side_of(copy.from, copy.bytes, call);
  want_kind(copy.kind, to, from);
  if (to.kind != Side::device && from.kind != Side::device && is_by_pycoll(call))
    report(text("pycoll copies ", copy.bytes, " bytes within the host on a stream"), {call});
  if (from.kind == Side::pageable || to.kind == Side::pageable || waits) runtime().captures.refuse_on(stream);
  std::shared_ptr<std::byte[]> staged;
  if (from.kind == Side::pageable) {
    staged.reset(new std::byte[copy.bytes]);
    std::memcpy(staged.get(), copy.from, copy.bytes);
  }
  const auto work = [copy, to, from, staged, call, put = Clock::now()] {
    const void* const source = staged ? staged.get() : reach(copy.from, copy.bytes, from, call);
    const auto carry = [&] { std::memmove(reach(copy.to, copy.bytes, to, call), source, copy.bytes); };
    static Engine engines[2][64];  // to the host, to the device
    const bool to_device = to.kind == Side::device;
    if (to_device == (from.kind == Side::device)) return carry();
    note_bus(copy.bytes, to_device ? Access::read : Access::write);
    engines[to_device][(to_device ? to : from).number % 64].carry(copy.bytes, put, carry);
  };
  const Ticket done = runtime().streams.put(stream, call, work);
  // A small copy of pageable memory to a device has then left the host, but is not there yet.
  constexpr size_t kSmall = 64 << 10;
  const bool left = from.kind == Side::pageable && to.kind == Side::device && copy.bytes <= kSmall;
  const bool inside = from.kind == Side::device && to.kind == Side::device;
  if (to.kind == Side::pageable || (waits && !left && !inside)) runtime().streams.wait(done, call);
}

void fill(void* at, int value, size_t bytes, cudaStream_t stream, const Call& call) {
  if (!bytes) return;
  at = runtime().host.host_address(at);
  const Side side = side_of(at, bytes, call);
  refuse_if(side.kind == Side::pageable, cudaErrorInvalidValue);
  runtime().streams.put(runtime().streams.at(stream, call), call,
                        [=] { std::memset(reach(at, bytes, side, call), value, bytes); });
}

}  // namespace

CUDA_API cudaMemcpyAsync(void* to, const void* from, size_t bytes, cudaMemcpyKind kind, cudaStream_t stream) {
  return answer(__func__, [&](const Call& call) {
    enqueue({to, from, bytes, kind}, runtime().streams.at(stream, call), call, false);
  });
}
CUDA_API cudaMemcpy(void* to, const void* from, size_t bytes, cudaMemcpyKind kind) {
  return answer(__func__, [&](const Call& call) {
    enqueue({to, from, bytes, kind}, runtime().streams.at(nullptr, call), call, true);
  });
}
CUDA_API cudaMemcpyPeerAsync(void* to, int to_device, const void* from, int from_device, size_t bytes,
                             cudaStream_t stream) {
  return answer(__func__, [&](const Call& call) {
    want_device(to_device), want_device(from_device);
    enqueue({to, from, bytes, cudaMemcpyDeviceToDevice}, runtime().streams.at(stream, call), call, false);
  });
}
CUDA_API cudaMemsetAsync(void* at, int value, size_t bytes, cudaStream_t stream) {
  return answer(__func__, [&](const Call& call) { fill(at, value, bytes, stream, call); });
}
CUDA_API cudaMemset(void* at, int value, size_t bytes) {
  return answer(__func__, [&](const Call& call) { fill(at, value, bytes, nullptr, call); });
}

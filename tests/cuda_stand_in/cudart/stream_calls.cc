// CUDA's functions for streams and events.
#include "runtime.h"

namespace stand_in {
namespace {

struct Event {
  int device = 0;
  bool timed = true;
  Ticket recorded;
};

class Events {
 public:
  cudaEvent_t add(int device, bool timed) {
    const std::lock_guard lock(mutex_);
    auto* const event = new Event{device, timed, nullptr};
    return all_.insert(event), reinterpret_cast<cudaEvent_t>(event);
  }
  void remove(cudaEvent_t handle, const Call& call) {
    Event* const event = at(handle, call);
    const std::lock_guard lock(mutex_);
    all_.erase(event);
    delete event;
  }
  Event get(cudaEvent_t handle, const Call& call) {
    Event* const event = at(handle, call);
    const std::lock_guard lock(mutex_);
    return *event;
  }
  void record(cudaEvent_t handle, const Ticket& ticket, const Call& call) {
    Event* const event = at(handle, call);
    const std::lock_guard lock(mutex_);
    event->recorded = ticket;
  }

 private:
  Event* at(cudaEvent_t handle, const Call& call) {
    const std::lock_guard lock(mutex_);
    auto* const event = reinterpret_cast<Event*>(handle);
    if (!all_.contains(event)) report(text(call.name, " got ", handle, ", which is no event, or no longer"), {call});
    return event;
  }

  std::mutex mutex_;
  std::set<Event*> all_;
};
Events events;

cudaError_t create_stream(const char* name, cudaStream_t* to, unsigned flags, int priority) {
  return answer(name, [&] {
    refuse_if(!to || flags > cudaStreamNonBlocking, cudaErrorInvalidValue);
    const Kind kind = flags & cudaStreamNonBlocking ? Kind::non_blocking : Kind::blocking;
    *to = reinterpret_cast<cudaStream_t>(runtime().streams.create(current_device(), kind, priority));
  });
}

}  // namespace
}  // namespace stand_in

using namespace stand_in;

CUDA_API cudaStreamCreate(cudaStream_t* to) {
  return create_stream(__func__, to, cudaStreamDefault, 0);
}
CUDA_API cudaStreamCreateWithFlags(cudaStream_t* to, unsigned flags) {
  return create_stream(__func__, to, flags, 0);
}
CUDA_API cudaStreamCreateWithPriority(cudaStream_t* to, unsigned flags, int priority) {
  return create_stream(__func__, to, flags, priority);
}
CUDA_API cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  return answer(__func__, [&] { *least = 0, *greatest = -5; });
}
CUDA_API cudaStreamGetPriority(cudaStream_t stream, int* priority) {
  return answer(__func__, [&](const Call& call) { *priority = runtime().streams.at(stream, call).priority; });
}
CUDA_API cudaStreamGetFlags(cudaStream_t stream, unsigned* flags) {
  return answer(__func__, [&](const Call& call) {
    *flags = runtime().streams.at(stream, call).kind == Kind::non_blocking ? cudaStreamNonBlocking : cudaStreamDefault;
  });
}
CUDA_API cudaStreamGetDevice(cudaStream_t stream, int* device) {
  return answer(__func__, [&](const Call& call) { *device = runtime().streams.at(stream, call).device; });
}
CUDA_API cudaStreamDestroy(cudaStream_t stream) {
  return answer(__func__, [&](const Call& call) {
    refuse_if(stream == nullptr || stream == cudaStreamLegacy || stream == cudaStreamPerThread,
              cudaErrorInvalidResourceHandle);
    runtime().streams.destroy(&runtime().streams.at(stream, call));
  });
}
CUDA_API cudaStreamSynchronize(cudaStream_t stream) {
  return answer(__func__, [&](const Call& call) { runtime().streams.wait(runtime().streams.at(stream, call), call); });
}
CUDA_API cudaStreamQuery(cudaStream_t stream) {
  return answer(__func__, [&](const Call& call) {
    refuse_if(!runtime().streams.tell(runtime().streams.at(stream, call)), cudaErrorNotReady);
  });
}
CUDA_API cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned flags) {
  return answer(__func__, [&](const Call& call) {
    refuse_if(flags != cudaEventWaitDefault, cudaErrorInvalidValue);
    Stream& on = runtime().streams.at(stream, call);
    if (const Ticket recorded = events.get(event, call).recorded) runtime().streams.put(on, call, nullptr, {recorded});
  });
}
CUDA_API cudaLaunchHostFunc(cudaStream_t stream, cudaHostFn_t function, void* data) {
  return answer(__func__, [&](const Call& call) {
    refuse_if(!function, cudaErrorInvalidValue);
    runtime().streams.put(runtime().streams.at(stream, call), call, [=] { function(data); });
  });
}

CUDA_API cudaEventCreateWithFlags(cudaEvent_t* to, unsigned flags) {
  return answer(__func__, [&] {
    refuse_if(!to || flags > 7, cudaErrorInvalidValue);
    *to = events.add(current_device(), !(flags & cudaEventDisableTiming));
  });
}
CUDA_API cudaEventCreate(cudaEvent_t* to) {
  return cudaEventCreateWithFlags(to, cudaEventDefault);
}
CUDA_API cudaEventDestroy(cudaEvent_t event) {
  return answer(__func__, [&](const Call& call) { events.remove(event, call); });
}
CUDA_API cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  return answer(__func__, [&](const Call& call) {
    Stream& on = runtime().streams.at(stream, call);
    refuse_if(events.get(event, call).device != on.device, cudaErrorInvalidResourceHandle);
    runtime().streams.wait_for_room(on, call);
    events.record(event, runtime().streams.put(on, call, nullptr), call);
  });
}
CUDA_API cudaEventQuery(cudaEvent_t event) {
  return answer(__func__, [&](const Call& call) {
    refuse_if(!runtime().streams.tell(events.get(event, call).recorded), cudaErrorNotReady);
  });
}
CUDA_API cudaEventSynchronize(cudaEvent_t event) {
  return answer(__func__, [&](const Call& call) { runtime().streams.wait(events.get(event, call).recorded, call); });
}
CUDA_API cudaEventElapsedTime(float* milliseconds, cudaEvent_t begin, cudaEvent_t end) {
  return answer(__func__, [&](const Call& call) {
    const Event from = events.get(begin, call), to = events.get(end, call);
    refuse_if(!from.timed || !to.timed || !from.recorded || !to.recorded || from.device != to.device,
              cudaErrorInvalidResourceHandle);
    auto& streams = runtime().streams;
    refuse_if(!streams.tell(from.recorded) || !streams.tell(to.recorded), cudaErrorNotReady);
    *milliseconds = std::chrono::duration<float, std::milli>(to.recorded->finished - from.recorded->finished).count();
  });
}

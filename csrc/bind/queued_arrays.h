// The memory of the collectives under way. The core orders the calls that it is given, but Python may copy an array
// before its call, and then has to wait for earlier ones itself. All of this needs the GIL.
#pragma once
#include <cstdint>
#include <memory>
#include <vector>

#include "comm/communicator.h"
#include "core/work.h"

namespace pycoll::bind {

class QueuedArrays {
 public:
  struct Span {
    uintptr_t begin, end;
    bool is_written;
  };

  // Returns the memory that a call uses. A message has none, since no call waits for one.
  static std::vector<Span> spans_of(const Call& call, int rank);
  static void add(const Communicator& communicator, const std::shared_ptr<Work>& work, std::vector<Span> spans);
  // Waits for the communicator's collectives that write this memory, or that use it if it is to be written. On a
  // device, the host waits only until they are enqueued, and `stream` for their end. Their errors are not raised.
  static void await(const Communicator& communicator, Span span, DeviceRuntime::Stream stream);

 private:
  struct Collective {
    const Communicator* communicator;
    std::weak_ptr<Work> work;
    std::vector<Span> spans;

    bool has_ended() const;
  };
  static std::vector<Collective> collectives_;
};

}  // namespace pycoll::bind

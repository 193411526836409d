// A process of this node: is it alive, stopped, or gone.
#pragma once
#include <chrono>

#include "transport/peers.h"

namespace pycoll {

// Of the calling process.
ProcessId own_process();

inline constexpr const char* kReplaced = "was replaced by another program (exec)";

// stopped: by SIGSTOP. traced: held by a debugger.
enum class ProcessState : uint8_t { running, stopped, traced, died, replaced };

// One look at a process, for which no descriptor is kept.
ProcessState state_of(ProcessId id);

class Process {
 public:
  Process() = default;  // always alive: a rank that is a thread of this process, or one on another node
  // A pidfd makes end() quicker, and takes a descriptor.
  enum class Watch { by_pidfd, by_proc };
  explicit Process(ProcessId id, Watch watch = Watch::by_pidfd);
  ~Process();
  Process(Process&& other) noexcept;
  Process& operator=(Process&& other) noexcept;

  // How it came to its end, reaped or not; null while it runs.
  const char* end();
  bool stopped() const;  // SIGSTOP, a cgroup freezer, a debugger
  // For how long it has been stopped or frozen, but not by a debugger; below 0 if it is not. All groups of the calling
  // process count together, so that each does not wait anew. If none has looked for a while, perhaps because the caller
  // was stopped itself, they begin anew.
  double seconds_stopped() const;
  // Whether that is at least so long. Looks now and then only.
  bool stopped_for(double seconds);

 private:
  bool replaced();

  ProcessId id_;
  int pidfd_ = -1;
  bool gone_at_start_ = false;
  std::chrono::steady_clock::time_point looked_;
  std::chrono::steady_clock::time_point looked_stopped_;
};

}  // namespace pycoll

// Finds out whether a process of this node is alive, stopped or gone.
#pragma once
#include <chrono>

#include "transport/peers.h"

namespace pycoll {

// Returns the identity of the calling process.
ProcessId own_process();

inline constexpr const char* kReplaced = "was replaced by another program (exec)";

// The state of a process. `stopped` is by SIGSTOP, and `traced` by a debugger.
enum class ProcessState : uint8_t { running, stopped, traced, died, replaced };

// Inspects a process once, without keeping a descriptor for it.
ProcessState state_of(ProcessId id);

class Process {
 public:
  Process() = default;  // always alive: a rank that is a thread of this process, or one on another node
  // How the process is watched. A pidfd makes end() faster, but costs a descriptor.
  enum class Watch { by_pidfd, by_proc };
  explicit Process(ProcessId id, Watch watch = Watch::by_pidfd);
  ~Process();
  Process(Process&& other) noexcept;
  Process& operator=(Process&& other) noexcept;

  // Returns how the process ended, whether or not it was reaped, or null while it runs.
  const char* end();
  bool stopped() const;  // SIGSTOP, a cgroup freezer, a debugger
  // Returns how long the process has been stopped or frozen, other than by a debugger, or a negative number if it is
  // not. All groups of the calling process share this timer. It restarts if none has checked for a while, perhaps
  // because the caller was stopped too.
  double seconds_stopped() const;
  // Whether the process has been stopped for at least `seconds`. It is inspected only periodically.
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

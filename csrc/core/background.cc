#include "core/background.h"

#include <sched.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cstdint>

namespace pycoll {
namespace {

thread_local bool background = false;
thread_local const std::atomic<Ticks>* program_blocked = nullptr;

}  // namespace

bool in_background() {
  return background;
}

bool program_computes() {
  return background && !(program_blocked && program_blocked->load(std::memory_order_relaxed));
}

// Since Linux 6.12, a thread with a short slice preempts others when it is woken. Older kernels ignore the request.
void enter_background(const std::atomic<Ticks>* blocked) {
  program_blocked = blocked;
  background = true;
  struct {  // The layout of sched_setattr(2), which not every C library declares.
    uint32_t bytes, policy;
    uint64_t flags;
    int32_t nice;
    uint32_t priority;
    uint64_t slice_ns, deadline_ns, period_ns;
  } attributes{};
  static_assert(sizeof attributes == 48);
  if (syscall(SYS_sched_getattr, 0, &attributes, sizeof attributes, 0) != 0 || attributes.policy != SCHED_OTHER) return;
  attributes.slice_ns = 100'000;
  syscall(SYS_sched_setattr, 0, &attributes, 0);
}

}  // namespace pycoll

#include "core/late_release.h"

#include <atomic>
#include <list>
#include <mutex>

#include "core/error.h"

namespace pycoll {
namespace {

struct LateRelease {
  DeviceEvent end;
  std::shared_ptr<void> memory;
};

// It is never destroyed, since CUDA and Python end before static objects do.
struct LateReleases {
  std::mutex mutex;
  std::list<LateRelease> pending;
  std::atomic<bool> is_empty{true};
};
LateReleases& late_releases = *new LateReleases;

}  // namespace

bool is_pending(const DeviceEvent& event) try {
  const OnDevice on(event.device());
  return !event.reached();
} catch (const DeviceError&) {
  return false;
}

void release_after(const DeviceStream& stream, std::shared_ptr<void> memory) try {
  const OnDevice on(stream.device());
  std::list<LateRelease> added(1);
  added.front().end.record(stream.handle());
  added.front().memory = std::move(memory);
  const std::lock_guard lock(late_releases.mutex);
  late_releases.pending.splice(late_releases.pending.end(), added);
  late_releases.is_empty = false;
} catch (const DeviceError&) {  // The device has failed, so nothing runs there any more.
}

void release_reached() {
  if (late_releases.is_empty) return;
  std::list<LateRelease> due;  // They are released outside the lock, since that may take another, such as Python's.
  {
    const std::lock_guard lock(late_releases.mutex);
    auto& pending = late_releases.pending;
    for (auto each = pending.begin(); each != pending.end();)
      if (const auto one = each++; !is_pending(one->end)) due.splice(due.end(), pending, one);
    late_releases.is_empty = pending.empty();
  }
  for (LateRelease& each : due) {
    const OnDevice on(each.end.device(), std::nothrow);
    each.memory.reset();
  }
}

}  // namespace pycoll

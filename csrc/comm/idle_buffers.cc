#include "comm/idle_buffers.h"

#include <mutex>
#include <vector>

#include "core/deadline.h"
#include "core/fork.h"

namespace pycoll {
namespace {

// A group is idle once this many others have made long calls after it. If it is used again after a release, the program
// alternates between more groups, and only the time counts from then on.
constexpr size_t kActiveGroups = 4;
constexpr double kIdleSeconds = 60;

}  // namespace

struct IdleBuffers::Group {
  // Releases the group's buffers if it is idle, and returns whether it now has none.
  bool release_if_idle(size_t later_groups, double now) {
    if (birth.in_fork()) return true;
    const std::lock_guard lock(mutex);
    if (!release) return true;
    const bool is_idle = now - used > kIdleSeconds || (later_groups >= kActiveGroups && !was_released);
    if (!is_idle || !release()) return false;
    return was_released = true;
  }

  const ForkDetector birth;
  std::mutex mutex;  // guards `release`
  std::function<bool()> release;
  double used = 0;
  bool was_released = false;
};

IdleBuffers::IdleBuffers(std::function<bool()> release) : group_(std::make_shared<Group>()) {
  group_->release = std::move(release);
}

void IdleBuffers::note_use() {
  // These outlive the threads that make calls while the process exits. The latest group is the last.
  static auto& mutex = *new std::mutex;
  static auto& groups = *new std::vector<std::shared_ptr<Group>>;
  const std::unique_lock lock(mutex, std::try_to_lock);  // No call may block here, least of all in a fork.
  if (!lock) return;
  group_->used = Deadline::now();
  std::erase(groups, group_);
  for (size_t i = groups.size(); i-- > 0;)
    if (groups[i]->release_if_idle(groups.size() - i, group_->used)) groups.erase(groups.begin() + ptrdiff_t(i));
  groups.push_back(group_);
}

void IdleBuffers::close() {
  if (group_->birth.in_fork()) return;
  const std::lock_guard lock(group_->mutex);
  group_->release = nullptr;
}

}  // namespace pycoll

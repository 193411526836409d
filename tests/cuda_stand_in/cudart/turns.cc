#include "turns.h"

#include <fcntl.h>
#include <sys/file.h>
#include <unistd.h>

#include <atomic>
#include <cerrno>
#include <map>
#include <mutex>
#include <thread>

#include "call.h"
#include "settings.h"

namespace stand_in {
namespace {

constexpr std::chrono::milliseconds kSlice{2};

// A lock on a file that all processes open. The kernels of one process hold it together.
struct DeviceLock {
  std::mutex mutex;
  int file = -1, kernels = 0;
  Clock::time_point since;

  void take() {
    while (flock(file, LOCK_EX) != 0)
      if (errno != EINTR) report("STAND_IN_TURNS names no folder in which files can be locked", {});
    since = Clock::now();
  }
};

DeviceLock& lock_of(int device) {
  static std::mutex mutex;
  static auto& all = *new std::map<int, DeviceLock>;
  const std::lock_guard lock(mutex);
  return all[device];
}

thread_local DeviceLock* held = nullptr;
std::atomic<uint64_t> spent_slices{0};

}  // namespace

Turn::Turn(int device) {
  const std::string folder = settings().turns;
  if (folder.empty()) return;
  held = &lock_of(device);
  const std::lock_guard lock(held->mutex);
  if (held->file < 0) held->file = open(text(folder, "/device", device).c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0600);
  if (held->kernels++ == 0) held->take();
}

Turn::~Turn() {
  if (!held) return;
  const std::lock_guard lock(held->mutex);
  if (--held->kernels == 0) flock(held->file, LOCK_UN);
  held = nullptr;
}

void end_slice_if_due() {
  if (!held) return;
  const std::lock_guard lock(held->mutex);
  if (Clock::now() - held->since < kSlice) return;
  ++spent_slices;
  flock(held->file, LOCK_UN);
  std::this_thread::sleep_for(kSlice / 4);  // A lock on a file has no queue.
  held->take();
}

}  // namespace stand_in

uint64_t stand_in_spent_slices() {
  return stand_in::spent_slices;
}

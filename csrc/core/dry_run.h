// A run of an algorithm that leaves its arrays alone: this thread's kernels say what they would do, and return.
#pragma once
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <functional>

namespace pycoll {

// move counts the bytes that a copy or a sum reads and writes; the others count elements.
enum class Task : uint8_t { move, encode, decode, decode_add, select };
inline constexpr size_t kTasks = 5;

// It lasts as long as the object.
class DryRun {
 public:
  using Observer = std::function<void(Task, size_t)>;
  explicit DryRun(Observer observer);
  ~DryRun();
  DryRun(const DryRun&) = delete;
  DryRun& operator=(const DryRun&) = delete;

  // True if the kernel is not to run. A process without a dry run pays one load, and no look at thread-local storage.
  static bool skips(Task task, size_t count) {
    return running_.load(std::memory_order_relaxed) != 0 && observe(task, count);
  }
  // For an algorithm whose messages are as long as its numbers make them.
  static bool is_running() { return skips(Task::move, 0); }

 private:
  static bool observe(Task task, size_t count);
  static std::atomic<int> running_;
  const Observer observer_;
};

}  // namespace pycoll

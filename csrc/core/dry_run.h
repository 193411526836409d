// A run of an algorithm that leaves its arrays untouched. This thread's kernels only report what they would do.
#pragma once
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <functional>

namespace pycoll {

// The kinds of work that kernels report. `move` counts the bytes that a copy or a sum reads and writes, and the others
// count elements.
enum class Task : uint8_t { move, encode, decode, decode_add, select };
inline constexpr size_t kTasks = 5;

// Makes the calling thread's work a dry run for this object's lifetime.
class DryRun {
 public:
  using Observer = std::function<void(Task, size_t)>;
  explicit DryRun(Observer observer);
  ~DryRun();
  DryRun(const DryRun&) = delete;
  DryRun& operator=(const DryRun&) = delete;

  // Reports a task, and returns whether its kernel is to be skipped. A process without a dry run pays one load, and no
  // access to thread-local storage.
  static bool skips(Task task, size_t count) {
    return running_.load(std::memory_order_relaxed) != 0 && observe(task, count);
  }
  // Whether this thread is in a dry run. It serves algorithms whose message lengths depend on the data.
  static bool is_running() { return skips(Task::move, 0); }

 private:
  static bool observe(Task task, size_t count);
  static std::atomic<int> running_;
  const Observer observer_;
};

}  // namespace pycoll

// A function that runs on a stack of its own, and can give its thread back at any depth.
#pragma once
#include <ucontext.h>

#include <cstddef>
#include <functional>
#include <utility>

namespace pycoll {

// A stack on which one thread runs one function after another, with the signal mask that it had at construction. The
// functions must not throw, nor yield while the thread handles an exception.
class Fiber {
 public:
  Fiber();
  ~Fiber();
  Fiber(const Fiber&) = delete;
  Fiber& operator=(const Fiber&) = delete;

  // Sets the function that the next resume() starts. The previous one must have ended.
  void assign(std::function<void()> body) { body_ = std::move(body); }
  // Runs the function until it yields or ends.
  void resume();
  // Suspends the fiber until the next resume(). Only its own function may call this.
  void yield();
  bool has_ended() const { return !body_; }

 private:
  static void enter(unsigned high, unsigned low);

  std::byte* stack_;
  std::function<void()> body_;
  ucontext_t own_, caller_;
  // Sanitizers have to be told of each change of stacks.
  [[maybe_unused]] void *tsan_own_ = nullptr, *tsan_caller_ = nullptr;
  [[maybe_unused]] const void* caller_stack_ = nullptr;
  [[maybe_unused]] size_t caller_bytes_ = 0;
};

}  // namespace pycoll

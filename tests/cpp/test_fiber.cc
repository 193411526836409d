// What a fiber logs reaches the hook on its thread's own stack, since the hook runs Python.
#include <cstdint>
#include <stdexcept>

#include "check.h"
#include "core/fiber.h"
#include "core/log.h"

using namespace pycoll;

namespace {

uintptr_t hook_frame = 0;

void note_frame(const char*, const std::string& sentence) {
  hook_frame = uintptr_t(__builtin_frame_address(0));
  if (sentence == "throw") throw std::runtime_error(sentence);
}

}  // namespace

TEST("a fiber's log line is written on the thread's stack, and the hook's error is thrown on the fiber's") {
  Fiber fiber;
  bool has_caught = false;
  fiber.assign([&] {
    log_info("line");
    fiber.yield();
    try {
      log_warning("throw");
    } catch (const std::runtime_error&) {
      has_caught = true;
    }
  });
  set_log_hook(note_frame);
  fiber.resume();
  const uintptr_t depth = uintptr_t(__builtin_frame_address(0)) - hook_frame;
  const bool has_yielded = !fiber.has_ended();
  fiber.resume();
  set_log_hook(nullptr);
  CHECK(depth < 32 << 10, "the hook ran ", depth, " bytes below this frame");
  CHECK(has_yielded && has_caught && fiber.has_ended());
}

#include "core/log.h"

#include <atomic>

#include "core/thread_stack.h"

namespace pycoll {
namespace {

// This is not an inline variable, because each shared object would then have its own.
std::atomic<LogHook> log_hook{nullptr};

void call_log_hook(const char* level, const std::string& sentence) {
  if (const LogHook hook = log_hook.load(std::memory_order_relaxed)) on_thread_stack([&] { hook(level, sentence); });
}

}  // namespace

void set_log_hook(LogHook hook) {
  log_hook.store(hook, std::memory_order_relaxed);
}

void log_info(const std::string& sentence) {
  call_log_hook("info", sentence);
}

void log_warning(const std::string& sentence) {
  call_log_hook("warning", sentence);
}

}  // namespace pycoll

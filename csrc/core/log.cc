#include "core/log.h"

#include <atomic>

namespace pycoll {
namespace {

// Not an inline variable: each shared object would have one of its own.
std::atomic<LogHook> log_hook{nullptr};

}  // namespace

void set_log_hook(LogHook hook) {
  log_hook.store(hook, std::memory_order_relaxed);
}

void log_info(const std::string& sentence) {
  if (const LogHook hook = log_hook.load(std::memory_order_relaxed)) hook("info", sentence);
}

void log_warning(const std::string& sentence) {
  if (const LogHook hook = log_hook.load(std::memory_order_relaxed)) hook("warning", sentence);
}

}  // namespace pycoll

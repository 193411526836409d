// Asking for cache lines before they are needed.
#pragma once
#include <cstddef>

namespace pycoll {

// Returns how far ahead a loop over `bytes` prefetches its input, since the hardware prefetcher restarts on each page.
// A short loop prefetches nothing beyond its input, which another core may be writing.
[[gnu::always_inline]] constexpr size_t prefetch_distance(size_t bytes) {
  return bytes >= 8 << 10 ? 2 << 10 : 0;
}

// Prefetches a line that this core will write, and that other cores may hold.
[[gnu::always_inline]] inline void prefetch_to_write(const void* line) {
#if defined(__x86_64__)
  asm volatile("prefetchw %0" ::"m"(*static_cast<const char*>(line)));
#else
  __builtin_prefetch(line, 1);
#endif
}

}  // namespace pycoll

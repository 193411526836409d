// Asking for cache lines before they are needed.
#pragma once
#include <cstddef>

namespace pycoll {

// How far ahead a loop over so many bytes asks for its input: the processor's own prefetcher starts anew on each page.
// A short loop asks for nothing beyond its input, which another core may be writing.
[[gnu::always_inline]] constexpr size_t prefetch_distance(size_t bytes) {
  return bytes >= 8 << 10 ? 2 << 10 : 0;
}

// This core will write the line, which others may have.
[[gnu::always_inline]] inline void prefetch_to_write(const void* line) {
#if defined(__x86_64__)
  asm volatile("prefetchw %0" ::"m"(*static_cast<const char*>(line)));
#else
  __builtin_prefetch(line, 1);
#endif
}

}  // namespace pycoll

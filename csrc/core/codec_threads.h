// A small thread pool for long encodings and decodings. Tasks are independent, so results do not depend on its size.
#pragma once
#include <functional>

#include "core/partition.h"

namespace pycoll {

// Returns the number of threads, including the caller's. Until it is set, it is PYCOLL_CODEC_THREADS or 1. Helper
// threads start when they first get work.
size_t codec_threads();
void set_codec_threads(size_t threads);

// Calls body(task, thread) for each task, on at most `threads` threads, of which the caller's is number 0. The caller
// works alone while the helpers serve another call, as inside a task. Raises what the lowest failing task has raised.
void run_in_parallel(size_t tasks, size_t threads, const std::function<void(size_t, size_t)>& body);

// The number of elements that takes longer than waking a thread. It is a multiple of every codec's block.
inline constexpr size_t kParallelSlice = 256 << 10;

// Calls body(range) for ranges that cover `count` elements, and begin at multiples of kParallelSlice.
void for_parallel_slices(size_t count, auto&& body) {
  const size_t slices = count / kParallelSlice;
  if (slices < 2 || codec_threads() == 1) return body(Range{0, count});
  run_in_parallel(slices, codec_threads(), [&](size_t slice, size_t) {
    const size_t begin = slice * kParallelSlice;
    body(Range{begin, slice + 1 < slices ? kParallelSlice : count - begin});
  });
}

}  // namespace pycoll

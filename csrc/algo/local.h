// Helpers that need no communication: dividing an average, and handling chunks that wrap around the end of an array.
#pragma once
#include <array>

#include "algo/collectives.h"
#include "core/copy.h"
#include "kernels/reduce.h"

namespace pycoll::algo {

// Chooses the stores for `bytes` bytes of a result that the rank has not read before. They bypass the caches if all
// ranks' results would not fit anyway, since an ordinary store first fetches the line from memory.
inline Stores result_stores(const Net& net, size_t bytes) {
  constexpr size_t kCachedBytes = 16 << 20;  // half of a common third-level cache
  // Over messages, the number of ranks that share the cache is unknown.
  const size_t sharing = net.shared() ? size_t(net.size()) : 2;
  return bytes * sharing >= kCachedBytes ? Stores::streaming : Stores::ordinary;
}

// Completes a reduction by applying its divisor.
inline void complete(Buffer sum, int divisor) {
  if (divisor != 1) kernels::divide(sum, divisor);
}

// Reduces all ranks' inputs into `out`, in rank order and rounded once, or in tree order if `by_tree` is set.
inline void reduce_inputs(Buffer out, std::span<const std::byte* const> inputs, Reduction reduction) {
  reduction.by_tree ? reduce_by_tree(out, inputs, reduction)
                    : kernels::reduce_all(out, inputs, reduction.op, reduction.divisor);
}

// Runs a reduction that has only one rank.
inline void alone(ConstBuffer in, Buffer out, Reduction reduction) {
  kernels::convert_into(out, in);
  complete(out, reduction.divisor);
}

// Returns temporary memory for `count` elements, which is valid until the next call with this Scratch.
inline Buffer borrow(Scratch& scratch, size_t count, DType dtype) {
  return {scratch.get(count * size_of(dtype)).data(), count, dtype, scratch.device()};
}

// On a GPU each segment costs a kernel and two copies, which take longer to start than a shorter one takes to travel.
inline constexpr size_t kLeastDeviceSegment = 256 << 10;

// Returns the number of segments of at most `bytes` bytes that `count` elements take.
inline size_t segments_of(size_t count, DType dtype, size_t bytes) {
  return (count * size_of(dtype) + bytes - 1) / bytes;
}

// Returns `count` chunks from chunk `first` on as two ranges. The second is empty unless they wrap around the end.
inline std::array<Range, 2> arc_of(const Layout& layout, int first, int count) {
  const size_t begin = size_t(first), end = begin + size_t(count), size = layout.size();
  const auto range = [&](size_t from, size_t to) -> Range {
    if (from == to) return {0, 0};
    return {layout[from].begin, layout[to - 1].end() - layout[from].begin};
  };
  if (end <= size) return {range(begin, end), Range{0, 0}};
  return {range(begin, size), range(0, end - size)};
}
inline size_t count_of(const std::array<Range, 2>& arc) {
  return arc[0].count + arc[1].count;
}

// Returns the arc as one contiguous buffer. If it wraps around, it is copied to `spare`.
inline ConstBuffer packed(ConstBuffer x, const std::array<Range, 2>& arc, Buffer spare) {
  if (arc[1].count == 0) return x[arc[0]];
  const Buffer whole = spare[{0, count_of(arc)}];
  copy_into(whole[{0, arc[0].count}], x[arc[0]]);
  copy_into(whole[{arc[0].count, arc[1].count}], x[arc[1]]);
  return whole;
}

// Returns the receive buffer for an arc, which is `spare` if it wraps around. unpack() then copies it into `x`.
inline Buffer landing(Buffer x, const std::array<Range, 2>& arc, Buffer spare) {
  return arc[1].count == 0 ? x[arc[0]] : spare[{0, count_of(arc)}];
}
inline void unpack(Buffer x, const std::array<Range, 2>& arc, ConstBuffer landed) {
  copy_into(x[arc[0]], landed[{0, arc[0].count}]);
  copy_into(x[arc[1]], landed[{arc[0].count, arc[1].count}]);
}

}  // namespace pycoll::algo

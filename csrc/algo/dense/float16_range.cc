#include "algo/dense/float16_range.h"

#include <bit>

#include "algo/local.h"

namespace pycoll::algo {
namespace {

constexpr float kLargestFloat16Sum = 60000;  // The rest of the range is for the rounding at each hop.
constexpr size_t kMaxima = 2048;             // Running maxima stay in the first-level cache.
constexpr size_t kMostRows = 256;            // A GPU reduces this many arrays in one kernel.

// Updates the column maxima of `x`, read as rows as long as `maxima`. That starts as zeros, or is the first row.
void take_column_maxima(Buffer maxima, ConstBuffer x) {
  const size_t width = maxima.count;
  Inputs rows;
  while (!x.device.is_host() && (rows.size() + 1) * width <= x.count) rows.push_back(x.at(rows.size() * width));
  if (!rows.empty()) reduce_inputs(maxima, rows, {ReduceOp::max});
  for (size_t begin = rows.size() * width; begin < x.count; begin += width) {
    const size_t count = std::min(width, x.count - begin);
    kernels::add_into(maxima[{0, count}], x[{begin, count}], ReduceOp::max);
  }
}

// Returns the largest magnitude in a float16 array. Read as signed integers, positive numbers have the largest bits;
// read as unsigned ones, negative numbers do.
float largest_magnitude(ConstBuffer x, Scratch& scratch) {
  const size_t width = x.device.is_host() ? kMaxima : std::max(kMaxima, std::bit_ceil(x.count) / kMostRows);
  const Buffer memory = borrow(scratch, 2 * width, DType::u16);
  const Buffer maxima[] = {{memory.data, width, DType::i16, x.device}, memory[{width, width}]};
  fill_with_zeros(memory);
  const size_t step = x.device.is_host() ? kMaxima : x.count;  // The host reads each row while it is in the cache.
  for (size_t begin = 0; begin < x.count; begin += step)
    for (const Buffer& each : maxima)
      take_column_maxima(each, {x.at(begin), std::min(step, x.count - begin), each.dtype, x.device});
  uint16_t most = 0;
  for (const Buffer& each : maxima) {
    for (size_t left = width; left > kMaxima; left /= kMostRows)
      take_column_maxima(each[{0, std::max(kMaxima, left / kMostRows)}], each[{0, left}]);
    uint16_t on_host[kMaxima] = {};
    if (!x.device.is_host()) await_stream(current_stream());
    copy_into({reinterpret_cast<std::byte*>(on_host), kMaxima, each.dtype}, each[{0, kMaxima}]);
    if (!x.device.is_host()) await_stream(current_stream());
    for (const uint16_t bits : on_host) most = std::max<uint16_t>(most, bits & 0x7fff);
  }
  float largest = 0;
  kernels::widen_into(&largest, {reinterpret_cast<const std::byte*>(&most), 1, DType::f16});
  return largest;
}

}  // namespace

// With an element for each host, the shares are even, and so take the route with the fewest hops.
bool sums_fit_float16(const Operands& o) {
  std::vector<float> bounds(o.topology->hosts.size(), largest_magnitude(o.in, o.scratch));
  const Buffer sum{reinterpret_cast<std::byte*>(bounds.data()), bounds.size(), DType::f32};
  Net net = o.net.of_host();
  Scratch scratch, wide;
  multilevel(Kind::allreduce, {.net = net,
                               .in = sum,
                               .out = sum,
                               .reduction = {ReduceOp::sum},
                               .scratch = scratch,
                               .wide = &wide,
                               .topology = o.topology,
                               .node = o.node ? &o.node->of_host() : nullptr});
  return bounds[0] <= kLargestFloat16Sum;
}

}  // namespace pycoll::algo

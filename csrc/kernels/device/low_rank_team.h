// The team of kernels/low_rank/common.h on a block of threads. Its loops keep eight loads of each thread in flight,
// since many steps have few blocks, and would otherwise wait for memory once for each element.
#pragma once
#include "kernels/device/context.h"
#include "kernels/low_rank/common.h"

namespace pycoll::kernels::low_rank {
namespace {

// A lane's elements of a row: up to eight from `first` on, a warp apart.
struct LaneOfRow {
  static constexpr uint32_t kHeld = 8, kReach = kHeld * device::kWarp;
  size_t first, count;

  template <class Load, class Store>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void transform(const Load& load, const Store& store) const {
    const auto index = [&](uint32_t j) { return first + j * device::kWarp; };
    decltype(load(first)) held[kHeld];
    PYCOLL_UNROLL
    for (uint32_t j = 0; j < kHeld; ++j) held[j] = load(index(j) < count ? index(j) : first);
    PYCOLL_UNROLL
    for (uint32_t j = 0; j < kHeld; ++j)
      if (index(j) < count) store(index(j), held[j]);
  }
};

template <class C>
struct OneBlock {
  C& on;

  PYCOLL_DEVICE void sync() { on.sync(); }

  template <class Body>
  PYCOLL_DEVICE void each(size_t count, const Body& body) {
    for (size_t i = on.thread(); i < count; i += device::kThreads) body(i);
  }

  template <class Body>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void each_row(size_t rows, size_t count, const Body& body) {
    const uint32_t pieces = uint32_t((count + LaneOfRow::kReach - 1) / LaneOfRow::kReach);
    for (uint32_t piece = device::warp(on); piece < rows * pieces; piece += device::kWarps) {
      const size_t first = size_t(piece % pieces) * LaneOfRow::kReach + device::lane(on);
      if (first < count) body(piece / pieces, LaneOfRow{first, count});
    }
  }

  template <class Op, class Value>
  PYCOLL_DEVICE typename Op::Type reduce(size_t count, Op, const Value& value) {
    using T = typename Op::Type;
    T total = 0;
    PYCOLL_UNROLL_8
    for (size_t i = on.thread(); i < count; i += device::kThreads) total = Op::combine(total, value(i));
    total = over_warp<Op>(total);
    device::WarpTotals& totals = on.template shared<device::WarpTotals>();
    if (device::lane(on) == 0) totals.of[device::warp(on)] = as<uint32_t>(total);
    on.sync();
    total = 0;
    for (uint32_t warp = 0; warp < device::kWarps; ++warp) total = Op::combine(total, as<T>(totals.of[warp]));
    on.sync();
    return total;
  }

  template <class Op, class Value, class Done>
  PYCOLL_DEVICE void reduce_rows(size_t rows, size_t count, Op, const Value& value, const Done& done) {
    for (size_t row = device::warp(on); row < rows; row += device::kWarps) {
      typename Op::Type total = 0;
      PYCOLL_UNROLL_8
      for (size_t i = device::lane(on); i < count; i += device::kWarp) total = Op::combine(total, value(row, i));
      total = over_warp<Op>(total);
      if (device::lane(on) == 0) done(row, total);
    }
  }

  template <class First, class Next, class Done>
  PYCOLL_DEVICE void fold(size_t count, size_t terms, const First& first, const Next& next, const Done& done) {
    for (size_t j = on.thread(); j < count; j += device::kThreads) {
      auto total = first(j);
      PYCOLL_UNROLL_8
      for (size_t k = 0; k < terms; ++k) total = next(total, k, j);
      done(j, total);
    }
  }

 private:
  template <class Op>
  PYCOLL_DEVICE typename Op::Type over_warp(typename Op::Type total) {
    for (uint32_t distance = 1; distance < device::kWarp; distance *= 2)
      total = Op::combine(total, on.shuffle(total, device::lane(on) ^ distance));
    return total;
  }
};

}  // namespace
}  // namespace pycoll::kernels::low_rank

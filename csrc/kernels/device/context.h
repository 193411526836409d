// The primitives that a kernel body may use, and the block-wide operations built from them.
//
// A body is a template over a Context, so that the same text runs on CUDA (cuda_context.h) and on the CPU (in tests).
// Its terms are CUDA's: a grid of blocks, a block of threads, warps of 32 lanes. All lanes of a warp take part in every
// warp operation, all threads of a block in every sync().
#pragma once
#include <concepts>
#include <cstdint>
#include <cstring>

#ifdef __CUDACC__
#define PYCOLL_DEVICE __device__ inline
#define PYCOLL_IN_PLACE __attribute__((always_inline))    // Otherwise a kernel's parameter is copied to the stack.
#define PYCOLL_FOR_BOTH _Pragma("nv_exec_check_disable")  // for templates that call host-only or device-only code
#define PYCOLL_UNROLL _Pragma("unroll")                   // keeps arrays in registers
#define PYCOLL_NO_UNROLL _Pragma("unroll 1")              // keeps the number of registers low
#define PYCOLL_UNROLL_8 _Pragma("unroll 8")               // keeps the loads of a loop of any length in flight
#else
#define PYCOLL_DEVICE inline
#define PYCOLL_IN_PLACE
#define PYCOLL_FOR_BOTH
#define PYCOLL_UNROLL
#define PYCOLL_NO_UNROLL
#define PYCOLL_UNROLL_8
#endif

namespace pycoll::kernels::device {

inline constexpr uint32_t kWarp = 32;
inline constexpr uint32_t kThreads = 256;  // per block
inline constexpr uint32_t kWarps = kThreads / kWarp;

template <class C>
concept Context = requires(C& on, uint32_t* word, uint64_t* wide, uint32_t value, bool flag) {
  { on.block() } -> std::same_as<uint32_t>;  // below blocks()
  { on.blocks() } -> std::same_as<uint32_t>;
  { on.thread() } -> std::same_as<uint32_t>;  // below kThreads
  // A block-wide barrier, after which all its threads see each other's earlier writes.
  on.sync();
  // Warp operations: the value of another lane; a mask of the lanes' flags; the maximum; the sum modulo 2^32.
  { on.shuffle(value, value) } -> std::same_as<uint32_t>;
  { on.ballot(flag) } -> std::same_as<uint32_t>;
  { on.max(value) } -> std::same_as<uint32_t>;
  { on.sum(value) } -> std::same_as<uint32_t>;
  // The sum over the lanes up to and including this one.
  { on.scan(value) } -> std::same_as<uint32_t>;
  // The larger magnitude, or some NaN if either is one.
  { on.larger(float{}, float{}) } -> std::same_as<float>;
  // A relaxed atomic addition in shared or global memory, which returns the old value.
  { on.add(word, value) } -> std::same_as<uint32_t>;
  { on.add(wide, uint64_t{}) } -> std::same_as<uint64_t>;
  // A relaxed atomic load and store of a word that blocks share, which never use a stale cache.
  { on.load(wide) } -> std::same_as<uint64_t>;
  on.store(wide, uint64_t{});
  // An atomic increment with acquire-release ordering, which returns the old value.
  { on.count(word) } -> std::same_as<uint32_t>;
  // A release store and an acquire load at system scope, for words that devices and hosts share.
  on.signal(wide, uint64_t{});
  { on.observe(wide) } -> std::same_as<uint64_t>;
  // A release store and an acquire load among the blocks of one device, which need no system-wide fence.
  on.release(wide, uint64_t{});
  { on.acquire(wide) } -> std::same_as<uint64_t>;
  // Backs off while waiting for another block, so that it can run.
  on.relax();
  { on.nanoseconds() } -> std::same_as<uint64_t>;  // a monotonic clock with an arbitrary origin
  // The block's one uninitialized object of this type in shared memory.
  { on.template shared<uint32_t[4]>() } -> std::same_as<uint32_t (&)[4]>;
};

template <class C>
PYCOLL_DEVICE uint32_t lane(C& on) {
  return on.thread() % kWarp;
}
template <class C>
PYCOLL_DEVICE uint32_t warp(C& on) {
  return on.thread() / kWarp;
}
// Returns a mask of the lanes below this one.
template <class C>
PYCOLL_DEVICE uint32_t lanes_below(C& on) {
  return (1u << lane(on)) - 1;
}

// A Context's max, sum and larger before compute capability 8.0, which has an instruction for each.
template <class C>
PYCOLL_DEVICE uint32_t max_by_shuffles(C& on, uint32_t value) {
  for (uint32_t distance = 1; distance < kWarp; distance *= 2) {
    const uint32_t other = on.shuffle(value, lane(on) ^ distance);
    if (other > value) value = other;
  }
  return value;
}
template <class C>
PYCOLL_DEVICE uint32_t sum_by_shuffles(C& on, uint32_t value) {
  for (uint32_t distance = 1; distance < kWarp; distance *= 2) value += on.shuffle(value, lane(on) ^ distance);
  return value;
}
PYCOLL_DEVICE float larger_by_bits(float a, float b) {
  uint32_t x, y;
  memcpy(&x, &a, sizeof(x)), memcpy(&y, &b, sizeof(y));
  x &= 0x7fffffffu, y &= 0x7fffffffu;
  if (y > x) x = y;
  memcpy(&a, &x, sizeof(a));
  return a;
}

// Shared memory of scan_block.
struct WarpTotals {
  uint32_t of[kWarps];
};

// Returns the inclusive prefix sum over the block's threads.
template <class C>
PYCOLL_DEVICE uint32_t scan_block(C& on, uint32_t value) {
  WarpTotals& totals = on.template shared<WarpTotals>();
  value = on.scan(value);
  if (lane(on) == kWarp - 1) totals.of[warp(on)] = value;
  on.sync();
  for (uint32_t w = 0; w < warp(on); ++w) value += totals.of[w];
  on.sync();
  return value;
}

// Returns true in all threads of the last block to arrive, which sees what the others wrote. `arrived` is 0 before the
// kernel.
template <class C>
PYCOLL_DEVICE bool last_block(C& on, uint32_t* arrived) {
  uint32_t& ticket = on.template shared<uint32_t>();
  on.sync();
  if (on.thread() == 0) ticket = on.count(arrived);  // sync() has made the block's writes visible to this thread.
  on.sync();
  return ticket == on.blocks() - 1;
}

}  // namespace pycoll::kernels::device

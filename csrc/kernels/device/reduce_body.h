// Sums and other reductions of arrays, and their scaling: the contract of kernels/reduce.h.
//
// A thread has several vectors of 16 bytes of each array, and loads those of the next source before it adds up these.
// Where the arrays' addresses differ modulo 16, and before and after their whole vectors, it has single elements.
#pragma once
#include "core/dtype.h"
#include "core/op.h"
#include "kernels/device/context.h"
#include "kernels/device/half.h"
#include "kernels/device/meeting.h"
#include "kernels/element.h"

namespace pycoll::kernels::device {
namespace {

inline constexpr uint32_t kMostSources = 256;
inline constexpr uint32_t kVectorBytes = 16;  // the widest load there is

// --- How an element type is read and written.

template <class T>
struct Direct {
  using Stored = T;
  PYCOLL_DEVICE static T read(T stored) { return stored; }
  PYCOLL_DEVICE static T write(T value) { return canonical(value); }
};

struct Bool {
  using Stored = uint8_t;
  PYCOLL_DEVICE static uint8_t read(uint8_t stored) { return truth(stored); }
  PYCOLL_DEVICE static uint8_t write(uint8_t value) { return value; }
};

struct BFloat16 {
  using Stored = uint16_t;
  PYCOLL_DEVICE static float read(uint16_t stored) { return widen_bf16<float>(stored); }
  PYCOLL_DEVICE static uint16_t write(float value) { return uint16_t(narrow_bf16(value)); }
};

struct Float16 {
  using Stored = uint16_t;
  PYCOLL_DEVICE static float read(uint16_t stored) { return widen_half(stored); }
  PYCOLL_DEVICE static uint16_t write(float value) { return narrow_half(value); }
};

template <class E>
using ValueOf = decltype(E::read({}));

// --- Dispatch on element type and operator. The host chooses a kernel with it, and a kernel chooses a loop.

PYCOLL_FOR_BOTH template <class E, class Use>
PYCOLL_IN_PLACE PYCOLL_ELEMENT void with_bitwise(ReduceOp op, const Use& use) {
  switch (op) {
    case ReduceOp::band: return use.template operator()<E, And>();
    case ReduceOp::bor: return use.template operator()<E, Or>();
    default: return use.template operator()<E, Xor>();
  }
}

PYCOLL_FOR_BOTH template <class E, class Use>
PYCOLL_IN_PLACE PYCOLL_ELEMENT void with_arithmetic(ReduceOp op, const Use& use) {
  switch (op) {
    case ReduceOp::sum: return use.template operator()<E, Sum>();
    case ReduceOp::prod: return use.template operator()<E, Prod>();
    case ReduceOp::min: return use.template operator()<E, Min>();
    default: return use.template operator()<E, Max>();
  }
}

// Calls use<E, Op>() for an op and dtype as kernel_of() returns them.
PYCOLL_FOR_BOTH template <class Use>
PYCOLL_IN_PLACE PYCOLL_ELEMENT void with_reduction(ReduceOp op, DType dtype, const Use& use) {
  if (dtype == DType::boolean) return with_bitwise<Bool>(op, use);
  if (op == ReduceOp::band || op == ReduceOp::bor || op == ReduceOp::bxor) {
    switch (dtype) {
      case DType::i8:
      case DType::u8: return with_bitwise<Direct<uint8_t>>(op, use);
      case DType::i16:
      case DType::u16: return with_bitwise<Direct<uint16_t>>(op, use);
      case DType::i32:
      case DType::u32: return with_bitwise<Direct<uint32_t>>(op, use);
      default: return with_bitwise<Direct<uint64_t>>(op, use);
    }
  }
  switch (dtype) {
    case DType::f16: return with_arithmetic<Float16>(op, use);
    case DType::bf16: return with_arithmetic<BFloat16>(op, use);
    case DType::f32: return with_arithmetic<Direct<float>>(op, use);
    case DType::f64: return with_arithmetic<Direct<double>>(op, use);
    case DType::i8: return with_arithmetic<Direct<int8_t>>(op, use);
    case DType::i16: return with_arithmetic<Direct<int16_t>>(op, use);
    case DType::i32: return with_arithmetic<Direct<int32_t>>(op, use);
    case DType::i64: return with_arithmetic<Direct<int64_t>>(op, use);
    case DType::u8: return with_arithmetic<Direct<uint8_t>>(op, use);
    case DType::u16: return with_arithmetic<Direct<uint16_t>>(op, use);
    case DType::u32: return with_arithmetic<Direct<uint32_t>>(op, use);
    case DType::u64: return with_arithmetic<Direct<uint64_t>>(op, use);
    case DType::c64: return use.template operator()<Direct<Complex<float>>, Prod>();
    default: return use.template operator()<Direct<Complex<double>>, Prod>();
  }
}

// --- How elements are divided among threads.

// A thread's first element, and the end of its block's elements.
struct Place {
  uint64_t first, end;
};

// A 16-byte vector in four registers. As an array, each element would take a register of its own.
template <class Stored>
struct alignas(kVectorBytes) Packed {
  static constexpr uint32_t lanes = kVectorBytes / sizeof(Stored);
  uint32_t word[4];

  PYCOLL_DEVICE Stored get(uint32_t lane) const {
    if constexpr (sizeof(Stored) < 4) {
      return as<Stored>(BitsOf<Stored>(word[lane / kSharing] >> (lane % kSharing * kBits)));
    } else {
      Stored value;
      memcpy(&value, word + lane * sizeof(Stored) / 4, sizeof(Stored));
      return value;
    }
  }
  PYCOLL_DEVICE void put(uint32_t lane, Stored value) {
    if constexpr (sizeof(Stored) < 4) {
      const uint32_t shift = lane % kSharing * kBits, others = ~(((1u << kBits) - 1) << shift);
      word[lane / kSharing] = (word[lane / kSharing] & others) | uint32_t(as<BitsOf<Stored>>(value)) << shift;
    } else {
      memcpy(word + lane * sizeof(Stored) / 4, &value, sizeof(Stored));
    }
  }

 private:
  static constexpr uint32_t kBits = 8 * sizeof(Stored), kSharing = 32 / kBits;  // bits per lane, and lanes per word
};

// An element by itself, aligned to its components only.
template <class Stored>
struct Single {
  static constexpr uint32_t lanes = 1;
  Stored element;

  PYCOLL_DEVICE Stored get(uint32_t) const { return element; }
  PYCOLL_DEVICE void put(uint32_t, Stored value) { element = value; }
};

// A thread's part of an array: rows that are kThreads vectors apart, so that those of a warp lie side by side.
template <class Stored, bool whole>
struct Rows {
  using Vector = std::conditional_t<whole, Packed<Stored>, Single<Stored>>;
  static constexpr uint32_t lanes = Vector::lanes, rows = whole ? 2 : sizeof(Stored) < 8 ? 8 : 4;
  static constexpr uint32_t count = rows * lanes, stride = kThreads * lanes, tile = kThreads * count;
  Vector row[rows];

  PYCOLL_DEVICE Stored get(uint32_t i) const { return row[i / lanes].get(i % lanes); }
  PYCOLL_DEVICE void put(uint32_t i, Stored value) { row[i / lanes].put(i % lanes, value); }
  PYCOLL_DEVICE void load(const std::byte* from, Place at) {
    PYCOLL_UNROLL
    for (uint32_t r = 0; r < rows; ++r) {
      const uint64_t i = at.first + r * stride;
      row[r] = whole || i < at.end ? *reinterpret_cast<const Vector*>(from + i * sizeof(Stored)) : Vector{};
    }
  }
  PYCOLL_DEVICE void store(std::byte* to, Place at) const {
    PYCOLL_UNROLL
    for (uint32_t r = 0; r < rows; ++r) {
      const uint64_t i = at.first + r * stride;
      if (whole || i < at.end) *reinterpret_cast<Vector*>(to + i * sizeof(Stored)) = row[r];
    }
  }
};

// The division of an array among blocks: `tiles` of whole vectors from element `head` on, then the head and the tail.
template <class Stored>
struct Extent {
  static constexpr uint64_t kWhole = Rows<Stored, true>::tile, kSingle = Rows<Stored, false>::tile;
  uint64_t count, head, tiles, blocks;

  Extent(uint64_t count, uint64_t head, uint64_t tiles)
      : count(count),
        head(head),
        tiles(tiles),
        blocks(count ? tiles + 1 + (count - head - tiles * kWhole + kSingle - 1) / kSingle : 0) {}

  // Calls part(whole, place) for a thread's share of a block's elements.
  template <class Part>
  PYCOLL_DEVICE void divide(uint64_t block, uint64_t thread, const Part& part) const {
    if (block < tiles) {
      part(std::true_type{}, Place{head + block * kWhole + thread * Rows<Stored, true>::lanes, count});
    } else {
      const uint64_t behind = head + tiles * kWhole + (block - tiles - 1) * kSingle;
      part(std::false_type{}, block == tiles ? Place{thread, head} : Place{behind + thread, count});
    }
  }
};

// Returns a thread's part of (source(0) op source(1) op ...) / divisor.
template <class E, class Op, bool whole, class Source>
PYCOLL_DEVICE Rows<typename E::Stored, whole> reduce_rows(const Source& source, uint32_t sources, int32_t divisor,
                                                          Place at) {
  using Part = Rows<typename E::Stored, whole>;
  Part now, next{};  // Uninitialized, `next` would keep its registers through all enclosing loops.
  now.load(source(0), at);
  if (sources > 1) next.load(source(1), at);
  ValueOf<E> sum[Part::count];
  PYCOLL_UNROLL
  for (uint32_t i = 0; i < Part::count; ++i) sum[i] = E::read(now.get(i));
  for (uint32_t s = 1; s < sources; ++s) {
    now = next;
    if (s + 1 < sources) next.load(source(s + 1), at);
    PYCOLL_UNROLL
    for (uint32_t i = 0; i < Part::count; ++i) sum[i] = Op::combine(sum[i], E::read(now.get(i)));
  }
  if (divisor != 1) {
    PYCOLL_UNROLL
    for (uint32_t i = 0; i < Part::count; ++i) sum[i] = divide(sum[i], divisor);
  }
  PYCOLL_UNROLL
  for (uint32_t i = 0; i < Part::count; ++i) now.put(i, E::write(sum[i]));
  return now;
}

// --- The kernels.

// dst = (src[0] op src[1] op ...) / divisor. All of an element is read before it is written, so dst may be a source.
template <class E, class Op>
struct Reduce {
  using Stored = typename E::Stored;
  std::byte* dst;
  const std::byte* src[kMostSources];
  uint32_t sources;
  int32_t divisor;
  Extent<Stored> extent;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    extent.divide(on.block(), on.thread(),
                  [&](auto whole, Place at) { result<decltype(whole)::value>(at, 0).store(dst, at); });
  }

  // Returns a thread's part of the result. `shift` offsets all sources, in bytes.
  template <bool whole>
  PYCOLL_DEVICE Rows<Stored, whole> result(Place at, uint64_t shift) const {
    return reduce_rows<E, Op, whole>([&](uint32_t s) { return src[s] + shift; }, sources, divisor, at);
  }
};

// A Reduce that synchronizes with the kernels of other ranks, and also writes the result to each of `also`. It runs on
// few blocks.
template <class E, class Op>
struct ReduceWithPeers {
  Reduce<E, Op> reduce;
  DeviceExchange exchange;
  uint32_t copies = 0;
  std::byte* also[DeviceMeeting::kMostRanks] = {};

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    const BarrierState visit = enter(on, exchange);
    PYCOLL_NO_UNROLL
    for (uint64_t block = on.block(); block < reduce.extent.blocks; block += on.blocks())
      reduce.extent.divide(block, on.thread(), [&](auto whole, Place at) {
        const auto result = reduce.template result<decltype(whole)::value>(at, visit.shift);
        result.store(reduce.dst, at);
        PYCOLL_NO_UNROLL
        for (uint32_t c = 0; c < copies; ++c) result.store(also[c], at);
      });
    leave(on, exchange, visit);
  }
};

// dst = src * factor.
template <class E>
struct Scale {
  using Stored = typename E::Stored;
  std::byte* dst;
  const std::byte* src;
  ValueOf<E> factor;
  Extent<Stored> extent;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    extent.divide(on.block(), on.thread(), [&](auto whole, Place at) {
      Rows<Stored, decltype(whole)::value> x;
      x.load(src, at);
      PYCOLL_UNROLL
      for (uint32_t i = 0; i < x.count; ++i) x.put(i, E::write(E::read(x.get(i)) * factor));
      x.store(dst, at);
    });
  }
};

}  // namespace
}  // namespace pycoll::kernels::device

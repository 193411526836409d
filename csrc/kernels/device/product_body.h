// The products of kernels/product.h. A block computes a square tile of the result, from slabs of both operands that
// pass through shared memory. It loads the next slabs into registers while it multiplies.
//
// A product with few tiles and many terms is split along its inner dimension, and a second kernel adds the parts in
// order. Atomic additions would make the result differ from run to run.
#pragma once
#include "kernels/device/context.h"
#include "kernels/low_rank/common.h"
#include "kernels/product.h"

namespace pycoll::kernels::device {
namespace {
namespace product {

inline constexpr uint32_t kSide = 64, kDepth = 32;  // of a tile, and of a slab
inline constexpr uint32_t kHeld = kSide * kDepth / kThreads;

PYCOLL_ANYWHERE inline uint32_t tiles_along(uint32_t length) {
  return (length + kSide - 1) / kSide;
}

// Rounds to the nearest TensorFloat-32.
PYCOLL_DEVICE float to_tf32(float x) {
  return x == x ? as<float>((as<uint32_t>(x) + 0x1000u) & ~0x1fffu) : quiet_nan<float>();
}

// An operand's outer index is a row or a column of the result.
struct Index {
  uint32_t outer, inner;
};

// One operand's way from global to shared memory.
template <bool is_inner_major>
class Slab {
 public:
  // A slab keeps the order of its operand. The padding puts a warp's reads into different banks.
  static constexpr uint32_t kWidth = is_inner_major ? kSide : kDepth, kPitch = kWidth + (is_inner_major ? 8 : 4);
  static constexpr uint32_t kFloats = kSide * kDepth / kWidth * kPitch;

  // The operand has the extents `size`, and the first slab begins at `first`.
  PYCOLL_DEVICE Slab(float* shared, uint32_t thread, const void* data, ValueFormat format, Index size, Index first)
      : shared_(shared), format_(format), stride_(is_inner_major ? size.outer : size.inner) {
    const uint32_t major = (is_inner_major ? first.inner : first.outer) + thread / kWidth;
    const uint32_t minor = (is_inner_major ? first.outer : first.inner) + thread % kWidth;
    next_ = static_cast<const std::byte*>(data) +
            (uint64_t(major) * stride_ + minor) * (format == ValueFormat::f32 ? 4 : 2);
    majors_left_ = int32_t((is_inner_major ? size.inner : size.outer) - major), minors_left_ = int32_t(stride_ - minor);
  }

  // Loads this thread's elements of the next slab. Those beyond the operand are 0.
  PYCOLL_DEVICE void load() { format_ == ValueFormat::f32 ? load_as<uint32_t>() : load_as<uint16_t>(); }
  // Widens only now, since using an element waits for its load.
  PYCOLL_DEVICE void store(uint32_t thread) const {
    float* const to = shared_ + thread / kWidth * kPitch + thread % kWidth;
    if (format_ == ValueFormat::f32) {
      PYCOLL_UNROLL
      for (uint32_t i = 0; i < kHeld; ++i) to[i * kStep * kPitch] = to_tf32(as<float>(held_[i]));
    } else if (format_ == ValueFormat::f16) {
      PYCOLL_UNROLL
      for (uint32_t i = 0; i < kHeld; ++i) to[i * kStep * kPitch] = widen_f16<float>(held_[i]);
    } else {
      PYCOLL_UNROLL
      for (uint32_t i = 0; i < kHeld; ++i) to[i * kStep * kPitch] = widen_bf16<float>(held_[i]);
    }
  }
  PYCOLL_DEVICE float operator()(uint32_t outer, uint32_t inner) const {
    return shared_[is_inner_major ? inner * kPitch + outer : outer * kPitch + inner];
  }

 private:
  static constexpr uint32_t kStep = kThreads / kWidth;

  template <class Bits>
  PYCOLL_DEVICE void load_as() {
    const Bits* from = reinterpret_cast<const Bits*>(next_);
    const int32_t end = minors_left_ > 0 ? majors_left_ : 0;
    PYCOLL_UNROLL
    for (uint32_t i = 0; i < kHeld; ++i, from += uint64_t(kStep) * stride_)
      held_[i] = int32_t(i * kStep) < end ? *from : 0;
    next_ = is_inner_major ? reinterpret_cast<const std::byte*>(from) : next_ + kDepth * sizeof(Bits);
    (is_inner_major ? majors_left_ : minors_left_) -= int32_t(kDepth);
  }

  float* const shared_;
  const ValueFormat format_;
  const uint32_t stride_;
  const std::byte* next_;
  int32_t majors_left_, minors_left_;
  uint32_t held_[kHeld];
};

struct Slabs {
  float left[Slab<false>::kFloats], right[Slab<false>::kFloats];
};
static_assert(Slab<false>::kFloats == Slab<true>::kFloats);

// A warp's 8 rows and 16 columns of a tile, of which each lane has four elements as in PTX's mma.m16n8k8. That
// instruction's rows are the result's columns here, so that eight lanes write neighbouring elements.
struct Fragment {
  uint32_t first_row, first_column, lane;

  PYCOLL_DEVICE uint32_t row(uint32_t i) const { return first_row + lane % 4 * 2 + i % 2; }
  PYCOLL_DEVICE uint32_t column(uint32_t i) const { return first_column + lane / 4 + i / 2 * 8; }

  // Adds the eight terms from `k` on.
  template <class Left, class Right>
  PYCOLL_DEVICE void add(float (&sums)[4], const Left& left, const Right& right, uint32_t k) const {
#if __CUDA_ARCH__ >= 800
    const uint32_t term = k + lane % 4, at = first_row + lane / 4;
    asm volatile(
        "mma.sync.aligned.m16n8k8.row.col.f32.tf32.tf32.f32 {%0,%1,%2,%3}, {%4,%5,%6,%7}, {%8,%9}, {%0,%1,%2,%3};"
        : "+f"(sums[0]), "+f"(sums[1]), "+f"(sums[2]), "+f"(sums[3])
        : "r"(as<uint32_t>(right(column(0), term))), "r"(as<uint32_t>(right(column(2), term))),
          "r"(as<uint32_t>(right(column(0), term + 4))), "r"(as<uint32_t>(right(column(2), term + 4))),
          "r"(as<uint32_t>(left(at, term))), "r"(as<uint32_t>(left(at, term + 4))));
#else
    PYCOLL_UNROLL
    for (uint32_t term = 0; term < 8; ++term) {
      PYCOLL_UNROLL
      for (uint32_t i = 0; i < 4; ++i) sums[i] += left(row(i), k + term) * right(column(i), k + term);
    }
#endif
  }
};
inline constexpr uint32_t kFragments = 4;  // A warp has 16 rows and 32 columns.

// Returns the first thread's fragment, which gives the distances between any thread's elements.
PYCOLL_DEVICE Fragment first_threads(uint32_t number) {
  return {number / 2 * 8, number % 2 * 16, 0};
}
template <class C>
PYCOLL_DEVICE Fragment fragment(C& on, uint32_t number) {
  const Fragment first = first_threads(number);
  return {warp(on) / 2 * 16 + first.first_row, warp(on) % 2 * 32 + first.first_column, lane(on)};
}

// A product, and how it is split.
struct Job {
  Product product;
  float* parts;    // [parts, rows, columns], or null if there is only one
  uint32_t depth;  // the terms of a part, a multiple of kDepth

  PYCOLL_ANYWHERE uint32_t tiles() const { return tiles_along(product.rows) * tiles_along(product.columns); }
  PYCOLL_ANYWHERE uint32_t part_count() const { return (product.inner + depth - 1) / depth; }
  PYCOLL_ANYWHERE uint64_t count() const { return uint64_t(product.rows) * product.columns; }
};

using Sums = float[kFragments][4];

// Writes a thread's sums to the tile at `row` and `column` of p.out.
template <class C>
PYCOLL_DEVICE PYCOLL_IN_PLACE void write_tile(C& on, const Product& p, uint32_t row, uint32_t column, Sums& sums) {
  row += fragment(on, 0).row(0), column += fragment(on, 0).column(0);
  const int32_t rows_left = int32_t(p.rows - row), columns_left = int32_t(p.columns - column);
  low_rank::with_elements(p.out, p.out_format, size_t(row) * p.columns + column, [&](auto out) PYCOLL_IN_PLACE {
    const auto for_elements = [&](const auto& body) PYCOLL_IN_PLACE {
      PYCOLL_UNROLL
      for (uint32_t i = 0; i < 4 * kFragments; ++i) {
        const uint32_t down = first_threads(i / 4).row(i % 4), across = first_threads(i / 4).column(i % 4);
        body(i / 4, i % 4, int32_t(down) < rows_left && int32_t(across) < columns_left,
             size_t(down) * p.columns + across);
      }
    };
    Sums before = {};
    if (p.adds)
      for_elements([&](uint32_t f, uint32_t i, bool exists, size_t at) { before[f][i] = exists ? out.get(at) : 0; });
    for_elements([&](uint32_t f, uint32_t i, bool exists, size_t at) {
      if (exists) out.set(at, before[f][i] + sums[f][i] * p.factor);
    });
  });
}

template <Product::Transposed transposed, class C>
PYCOLL_DEVICE PYCOLL_IN_PLACE void multiply_slabs(C& on, const Product& p, uint32_t row, uint32_t column,
                                                  uint32_t begin, uint32_t end, Sums& sums) {
  Slabs& shared = on.template shared<Slabs>();
  Slab<transposed == Product::Transposed::left> left(shared.left, on.thread(), p.left, ValueFormat::f32,
                                                     {p.rows, p.inner}, {row, begin});
  Slab<transposed != Product::Transposed::right> right(shared.right, on.thread(), p.right, p.right_format,
                                                       {p.columns, p.inner}, {column, begin});
  const bool has_rows = fragment(on, 0).first_row < p.rows - row;
  left.load(), right.load();
  PYCOLL_NO_UNROLL
  for (int32_t terms = int32_t(end - begin); terms > 0; terms -= int32_t(kDepth)) {
    left.store(on.thread()), right.store(on.thread());
    on.sync();
    if (terms > int32_t(kDepth)) left.load(), right.load();
    PYCOLL_NO_UNROLL
    for (uint32_t k = 0; has_rows && k < kDepth && int32_t(k) < terms; k += 8) {
      PYCOLL_UNROLL
      for (uint32_t f = 0; f < kFragments; ++f) fragment(on, f).add(sums[f], left, right, k);
    }
    on.sync();
  }
}

// Computes one part of one tile. Consecutive tasks share a slab of the larger operand, which then comes from the cache.
struct MultiplyTile {
#if __CUDA_ARCH__ >= 800
  static constexpr uint32_t kResidentBlocks = 3;
#else
  static constexpr uint32_t kResidentBlocks = 2;  // Without tensor cores, the operands take more registers.
#endif
  Job job;

  uint32_t tasks() const { return job.tiles() * job.part_count(); }
  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on, uint32_t task) const {
    using Transposed = Product::Transposed;
    const Product& p = job.product;
    const uint32_t part = task / job.tiles(), tile = task % job.tiles();
    const uint32_t down = tiles_along(p.rows), across = tiles_along(p.columns);
    const uint32_t row = kSide * (down < across ? tile % down : tile / across);
    const uint32_t column = kSide * (down < across ? tile / down : tile % across);
    const uint32_t begin = part * job.depth, end = p.inner - begin < job.depth ? p.inner : begin + job.depth;
    Sums sums = {};
    if (p.transposed == Transposed::none)
      multiply_slabs<Transposed::none>(on, p, row, column, begin, end, sums);
    else if (p.transposed == Transposed::left)
      multiply_slabs<Transposed::left>(on, p, row, column, begin, end, sums);
    else
      multiply_slabs<Transposed::right>(on, p, row, column, begin, end, sums);
    Product to = p;
    if (job.parts) to.out = job.parts + part * job.count(), to.out_format = ValueFormat::f32, to.adds = false;
    write_tile(on, to, row, column, sums);
  }
};

// Adds the parts of kThreads elements.
struct AddParts {
  static constexpr uint32_t kResidentBlocks = 2;
  Job job;

  uint32_t tasks() const { return job.parts ? uint32_t((job.count() + kThreads - 1) / kThreads) : 0; }
  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on, uint32_t task) const {
    const uint64_t i = uint64_t(task) * kThreads + on.thread();
    if (i >= job.count()) return;
    float sum = 0;
    PYCOLL_UNROLL_8
    for (uint32_t part = 0; part < job.part_count(); ++part) sum += job.parts[part * job.count() + i];
    low_rank::with_elements(job.product.out, job.product.out_format, i,
                            [&](auto out) { out.set(0, job.product.adds ? out.get(0) + sum : sum); });
  }
};

}  // namespace product
}  // namespace
}  // namespace pycoll::kernels::device

// add_product() of rotation.h. Lanes lie along a row of the result, so the width of a vector changes no sum.
#pragma once
#include "kernels/cpu/vector.h"
#include "kernels/rotation.h"

namespace pycoll::kernels {
namespace {
namespace product {

// Adds the products [begin, end) to a tile of the result, which stays in registers.
template <class F, size_t rows, size_t vectors>
inline void add_tile(const MatrixProduct& p, size_t row, size_t column, size_t begin, size_t end) {
  const size_t down = p.is_transposed ? 1 : p.inner, along = p.is_transposed ? p.rows : 1, columns = p.columns;
  std::byte* const out = reinterpret_cast<std::byte*>(p.out + row * columns + column);
  F sums[rows][vectors];
#pragma GCC unroll 16
  for (size_t i = 0; i < rows * vectors; ++i)
    sums[i / vectors][i % vectors] = load<F>(out + i / vectors * columns * sizeof(float) + i % vectors * sizeof(F));
  const float *a = p.a + row * down + begin * along, *b = p.b + begin * columns + column;
  for (size_t k = begin; k < end; ++k, a += along, b += columns) {
#pragma GCC unroll 16
    for (size_t i = 0; i < rows * vectors; ++i)
      sums[i / vectors][i % vectors] +=
          a[i / vectors * down] * load<F>(reinterpret_cast<const std::byte*>(b) + i % vectors * sizeof(F));
  }
#pragma GCC unroll 16
  for (size_t i = 0; i < rows * vectors; ++i)
    store(out + i / vectors * columns * sizeof(float) + i % vectors * sizeof(F), sums[i / vectors][i % vectors]);
}

// Adds the products [begin, end) to some rows. Columns that fill no vector of `width` bytes take narrower ones.
template <size_t width, size_t rows>
inline void add_rows(const MatrixProduct& p, size_t row, size_t column, size_t begin, size_t end) {
  if constexpr (width < 16) {
    for (; column < p.columns; ++column) add_tile<float, rows, 1>(p, row, column, begin, end);
  } else {
    using F = Vector<float, width>;
    constexpr size_t lanes = width / sizeof(float);
    for (; column + 2 * lanes <= p.columns; column += 2 * lanes) add_tile<F, rows, 2>(p, row, column, begin, end);
    if (column + lanes <= p.columns) add_tile<F, rows, 1>(p, row, column, begin, end), column += lanes;
    add_rows<width / 2, rows>(p, row, column, begin, end);
  }
}

template <class Isa>
void add(const MatrixProduct& given) {
  const MatrixProduct p = given;  // Stores to the result cannot change a copy.
  if (p.columns == 0) return;
  // This many rows of b stay in the cache while all rows of the result pass.
  const size_t depth = 16 + 16384 / p.columns;
  for (size_t begin = 0; begin < p.inner; begin += depth) {
    const size_t end = begin + depth < p.inner ? begin + depth : p.inner;
    size_t row = 0;
    for (; row + 4 <= p.rows; row += 4) add_rows<Isa::width, 4>(p, row, 0, begin, end);
    for (; row < p.rows; ++row) add_rows<Isa::width, 1>(p, row, 0, begin, end);
  }
}

}  // namespace product
}  // namespace
}  // namespace pycoll::kernels

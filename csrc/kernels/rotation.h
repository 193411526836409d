// The arithmetic with which optimizers rotate gradients before they encode them. Every rank computes its rotations
// and undoes them by itself, so the order of all operations is fixed, which no BLAS promises. Identical bits on every
// instruction set and on CUDA. It multiplies and adds separately, since processors without fused multiply-add would
// emulate that slowly.
#pragma once
#include <cstddef>
#include <cstdint>

namespace pycoll::kernels {

// out += a b, for matrices in row-major order. Each element adds its products one by one, and both are rounded.
struct MatrixProduct {
  float* out;      // [rows, columns]
  const float* a;  // [rows, inner], or [inner, rows] if it is transposed
  const float* b;  // [inner, columns]
  uint64_t rows, inner, columns;
  bool is_transposed;
};
void add_product(const MatrixProduct& product);

// A QR decomposition by Householder reflections, with pivoting among the rows. Q = I + W V' is orthogonal, and its
// columns `pivots` are an orthonormal basis of the columns of `sketch`. All matrices are [size, count], count <= size.
// Where a row of the sketch is zero, so are those of V and W. `norms` gets the sizes of R's diagonal.
struct Reflections {
  float *v, *w, *norms;
  int64_t* pivots;
};
void find_reflections(const float* sketch, size_t size, size_t count, const Reflections& out);

}  // namespace pycoll::kernels

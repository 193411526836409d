// A matrix product on a device, as the codec "lowrank" has four for each matrix. One kernel computes those of a whole
// bucket, whatever their shapes.
//
// Operands are rounded to the 11 bits of TensorFloat-32, and sums are in f32. Their order depends only on the shapes
// and the GPU, so a product whose partial sums are exact has the same bits everywhere.
#pragma once
#include <cstdint>

#include "kernels/values.h"

namespace pycoll::kernels {

// out = factor * left * right, or out += that. All matrices are dense, in row-major order.
struct Product {
  enum class Transposed : uint8_t { none, left, right };

  void* out;          // [rows, columns]
  const float* left;  // [rows, inner], or [inner, rows] if it is transposed
  const void* right;  // [inner, columns], or [columns, inner]
  uint32_t rows, inner, columns;
  Transposed transposed = Transposed::none;
  ValueFormat out_format = ValueFormat::f32, right_format = ValueFormat::f32;  // f32, f16 or bf16
  bool adds = false;
  float factor = 1;
};

}  // namespace pycoll::kernels

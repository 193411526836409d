// All arithmetic of the codec "lowrank" except its four large matrix products: those of product.h, or of a CPU's BLAS.
// pycoll/codec/low_rank.py has the order of the work, and docs/internals/compression.md the method.
//
// A matrix has a long and a short side, whichever of them its rows are. It is approximated by two factors of `rank`
// rows each. Steps that read only what all ranks share give the same bits on every instruction set and on CUDA.
#pragma once
#include <cstddef>
#include <cstdint>

#include "kernels/values.h"

namespace pycoll::kernels::low_rank {

// The steps of the codec, in order. A step consists of independent tasks, and sees all that earlier steps wrote.
enum class Step : uint8_t {
  measure,       // norms of the gradient and of the residual
  decide,        // the residual's bound, and the weights of the short side
  add_gradient,  // residual += gradient
  scale_short,   // before the first allreduce
  round_short,   // These seven make the mean of the short factors orthonormal.
  multiply_rows,
  eliminate_diagonal,  // These three run in turn, once for each panel of rows.
  eliminate_right,
  eliminate_below,
  combine_rows,
  round_basis,
  round_long,  // after the second allreduce
  weigh_long,
  make_guess,
};

// The arrays of one matrix. An array that a step does not use may be null.
struct Matrix {
  const void* x;
  void* residual;       // It is null without error feedback.
  float* short_factor;  // [rank, short side], and under the second rule one more row for the weights
  float* basis;         // [rank, short side]: the result is the long factor times this.
  float* projector;     // [rank, short side]: the long factor is the matrix times this.
  double* system;       // [rank, 2 * rank]
  float* long_factor;   // [rank, long side]; round_long leaves what is to be added to the residual.
  float* error;         // the long factor's encoding error; round_long leaves the rounded mean.
  float* mean;          // the long factors' mean; make_guess leaves the next guess, add_gradient a first.
  // These work_count() elements last for the whole operation. The first are flags: after `decide` for the rows that
  // have anything to send, and after round_long for the indices of the long side at which a product is not zero.
  float* work;
  uint32_t rows, columns, rank;
  uint32_t number;  // its index in its bucket
  ValueFormat x_format, residual_format;
};

// The settings and arrays that a bucket's matrices share.
struct Bucket {
  float* sizes;   // for each matrix, the rough size of its long factor's elements
  float* shifts;  // for each matrix, log2 of what its long factor is multiplied by; they travel with the short factors.
  uint32_t matrices, seed;
  float bound;  // A residual whose norm exceeds the gradient's by this factor is cleared. 0 means never.
  bool is_first_rule;
  bool keeps_errors;   // The residual takes all that encoding has lost of the long factor.
  uint32_t panel = 0;  // the one that is being eliminated
};

// The number of panels in the elimination. A task on a consumer GPU has two float64 cores, and only a panel's diagonal
// block needs a single task. More panels would cost the host more in launches than they save.
inline constexpr uint32_t kPanels = 3;

size_t work_count(const Matrix& matrix);
uint32_t tasks_of(Step step, const Bucket& bucket, const Matrix& matrix);

// Runs one task of a step on the calling thread.
void run_task(Step step, const Bucket& bucket, const Matrix& matrix, uint32_t task);

}  // namespace pycoll::kernels::low_rank

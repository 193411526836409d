// The kernels of "lowrank" for the matrices of one bucket: where each lies in the bucket's flat arrays, and the order
// of the steps. The caller allocates all arrays, and makes the allreduces between these calls.
#pragma once
#include <span>
#include <vector>

#include "core/device_stream.h"
#include "kernels/low_rank.h"
#include "kernels/product.h"

namespace pycoll::codec {

class LowRankBucket {
 public:
  struct Shape {
    size_t rows, columns, rank;
    size_t first;  // the index of its first element in the residual
  };
  // These count elements of the flat arrays.
  struct Offsets {
    size_t short_factor, long_factor, system, work;
  };
  // The arguments that all steps share. A device only enqueues on the stream. `work` is the same array in all calls of
  // one allreduce.
  struct Context {
    float* work;
    Device device = {};
    DeviceRuntime::Stream stream = nullptr;
  };

  LowRankBucket(std::vector<Shape> shapes, size_t residual_count, bool is_first_rule, float bound, uint32_t seed,
                bool keeps_errors);

  const std::vector<Shape>& shapes() const { return shapes_; }
  size_t residual_count() const { return residual_count_; }
  // Returns the lengths of the flat arrays. The short factors are followed by a shift for each matrix.
  Offsets counts() const;
  const std::vector<Offsets>& offsets() const { return offsets_; }

  // The steps of an allreduce, in the order of their calls. A residual may have no data. `first_guesses` has, for each
  // matrix, null or an array for its first guess.
  void add_gradients(const Context& context, std::span<const ConstBuffer> gradients, Buffer residual,
                     std::span<float* const> first_guesses);
  void scale_short(const Context& context, float* short_factors);
  void orthonormalize(const Context& context, float* short_factors, float* bases, float* projectors, double* systems);
  void round_long(const Context& context, float* long_factors, float* errors, float* means);
  void make_guesses(const Context& context, float* means, Buffer residual);

  // The products, only on a device: before scale_short(), after orthonormalize(), and after round_long(). They factor
  // the residual, or the gradients if it has no data.
  void multiply_short(const Context& context, std::span<const ConstBuffer> gradients, Buffer residual,
                      std::span<const ConstBuffer> guesses, float* short_factors);
  void multiply_long(const Context& context, std::span<const ConstBuffer> gradients, Buffer residual,
                     const float* projectors, float* long_factors);
  struct Factors {
    const float *bases, *means, *corrections;  // as orthonormalize() and round_long() leave them
  };
  void multiply_results(const Context& context, std::span<const Buffer> outs, Buffer residual, Factors factors,
                        float multiple);

 private:
  using Matrix = kernels::low_rank::Matrix;
  using Step = kernels::low_rank::Step;

  void begin(const Context& context);
  template <class T>
  void place(T* Matrix::* field, T* flat, size_t Offsets::* offset);
  void place_short(float* short_factors);
  void place_residual(Buffer residual);
  ConstBuffer factored(size_t i, std::span<const ConstBuffer> gradients, Buffer residual) const;
  void run(const Context& context, Step first, Step last) const;
  void run_on_host(Step step) const;

  const std::vector<Shape> shapes_;
  const size_t residual_count_;
  kernels::low_rank::Bucket bucket_;
  std::vector<Matrix> matrices_;
  std::vector<Offsets> offsets_;
  Offsets ends_;
};

}  // namespace pycoll::codec

#include "codec/low_rank.h"

#include <algorithm>

#include "codec/chunk_codecs.h"
#include "core/codec_threads.h"
#include "core/error.h"

namespace pycoll::codec {
namespace {

kernels::ValueFormat format_of_matrix(DType dtype) {
  using kernels::ValueFormat;
  PYCOLL_CHECK(dtype == DType::f32 || is_half(dtype), "allreduce with PowerSGD: got ", name_of(dtype),
               ", wanted f32, f16 or bf16");
  return dtype == DType::f32 ? ValueFormat::f32 : dtype == DType::f16 ? ValueFormat::f16 : ValueFormat::bf16;
}

kernels::low_rank::Matrix matrix_without_arrays(const LowRankBucket::Shape& shape, size_t number) {
  kernels::low_rank::Matrix matrix{};
  matrix.rows = uint32_t(shape.rows), matrix.columns = uint32_t(shape.columns), matrix.rank = uint32_t(shape.rank);
  matrix.number = uint32_t(number);
  return matrix;
}

using Transposed = kernels::Product::Transposed;

void multiply(const LowRankBucket::Context& context, std::span<const kernels::Product> products) {
  PYCOLL_CHECK(!context.device.is_host(), "allreduce with PowerSGD: got host memory for a device's products");
  const OnDevice on(context.device);
  chunk_codecs().multiply(products, context.stream);
}

}  // namespace

LowRankBucket::LowRankBucket(std::vector<Shape> shapes, size_t residual_count, bool is_first_rule, float bound,
                             uint32_t seed, bool keeps_errors)
    : shapes_(std::move(shapes)),
      residual_count_(residual_count),
      bucket_{nullptr, nullptr, uint32_t(shapes_.size()), seed, bound, is_first_rule, keeps_errors},
      ends_{0, 0, 0, shapes_.size()} {
  for (const Shape& shape : shapes_) {
    const auto [width, length] = std::minmax(shape.rows, shape.columns);
    PYCOLL_CHECK(shape.rank > 0 && shape.rank <= width && length <= INT32_MAX &&
                     shape.first + shape.rows * shape.columns <= residual_count,
                 "allreduce with PowerSGD: got rank ", shape.rank, " for a matrix of ", shape.rows, " x ",
                 shape.columns, ", wanted at most its shorter side, and sides below 2^31");
    matrices_.push_back(matrix_without_arrays(shape, offsets_.size()));
    offsets_.push_back(ends_);
    ends_.short_factor += (shape.rank + !is_first_rule) * width, ends_.long_factor += shape.rank * length;
    ends_.system += 2 * shape.rank * shape.rank, ends_.work += kernels::low_rank::work_count(matrices_.back());
  }
}

LowRankBucket::Offsets LowRankBucket::counts() const {
  return {ends_.short_factor + shapes_.size(), ends_.long_factor, ends_.system, ends_.work};
}

template <class T>
void LowRankBucket::place(T* Matrix::* field, T* flat, size_t Offsets::* offset) {
  PYCOLL_CHECK(flat, "allreduce with PowerSGD: got None, wanted an array");
  for (Matrix& matrix : matrices_) matrix.*field = flat + offsets_[matrix.number].*offset;
}

// Forgets the addresses of the last call.
void LowRankBucket::begin(const Context& context) {
  for (size_t i = 0; i < shapes_.size(); ++i) matrices_[i] = matrix_without_arrays(shapes_[i], i);
  bucket_.sizes = context.work, bucket_.shifts = nullptr;
  place(&Matrix::work, context.work, &Offsets::work);
}

void LowRankBucket::place_short(float* short_factors) {
  place(&Matrix::short_factor, short_factors, &Offsets::short_factor);
  bucket_.shifts = short_factors + ends_.short_factor;
}

void LowRankBucket::place_residual(Buffer residual) {
  if (!residual.data) return;
  for (Matrix& matrix : matrices_) {
    matrix.residual = residual.at(shapes_[matrix.number].first);
    matrix.residual_format = format_of_matrix(residual.dtype);
  }
}

void LowRankBucket::add_gradients(const Context& context, std::span<const ConstBuffer> gradients, Buffer residual,
                                  std::span<float* const> first_guesses) {
  begin(context);
  place_residual(residual);
  for (Matrix& matrix : matrices_) {
    matrix.x = gradients[matrix.number].data, matrix.x_format = format_of_matrix(gradients[matrix.number].dtype);
    matrix.mean = first_guesses[matrix.number];
  }
  run(context, Step::measure, Step::add_gradient);
}

void LowRankBucket::scale_short(const Context& context, float* short_factors) {
  begin(context);
  place_short(short_factors);
  run(context, Step::scale_short, Step::scale_short);
}

void LowRankBucket::orthonormalize(const Context& context, float* short_factors, float* bases, float* projectors,
                                   double* systems) {
  begin(context);
  place_short(short_factors);
  place(&Matrix::basis, bases, &Offsets::short_factor);
  place(&Matrix::projector, projectors, &Offsets::short_factor);
  place(&Matrix::system, systems, &Offsets::system);
  run(context, Step::round_short, Step::multiply_rows);
  for (bucket_.panel = 0; bucket_.panel < kernels::low_rank::kPanels; ++bucket_.panel)
    run(context, Step::eliminate_diagonal, Step::eliminate_below);
  run(context, Step::combine_rows, Step::round_basis);
}

void LowRankBucket::round_long(const Context& context, float* long_factors, float* errors, float* means) {
  begin(context);
  place(&Matrix::long_factor, long_factors, &Offsets::long_factor);
  place(&Matrix::error, errors, &Offsets::long_factor);
  place(&Matrix::mean, means, &Offsets::long_factor);
  run(context, Step::round_long, Step::round_long);
}

void LowRankBucket::make_guesses(const Context& context, float* means, Buffer residual) {
  begin(context);
  place_residual(residual);
  place(&Matrix::mean, means, &Offsets::long_factor);
  run(context, Step::weigh_long, Step::make_guess);
}

ConstBuffer LowRankBucket::factored(size_t i, std::span<const ConstBuffer> gradients, Buffer residual) const {
  return residual.data ? residual[{shapes_[i].first, gradients[i].count}] : gradients[i];
}

void LowRankBucket::multiply_short(const Context& context, std::span<const ConstBuffer> gradients, Buffer residual,
                                   std::span<const ConstBuffer> guesses, float* short_factors) {
  std::vector<kernels::Product> products;
  for (const Matrix& m : matrices_) {
    const ConstBuffer source = factored(m.number, gradients, residual);
    products.push_back({.out = short_factors + offsets_[m.number].short_factor,
                        .left = reinterpret_cast<const float*>(guesses[m.number].data),
                        .right = source.data,
                        .rows = m.rank,
                        .inner = std::max(m.rows, m.columns),
                        .columns = std::min(m.rows, m.columns),
                        .transposed = m.rows < m.columns ? Transposed::right : Transposed::none,
                        .right_format = format_of_matrix(source.dtype)});
  }
  multiply(context, products);
}

void LowRankBucket::multiply_long(const Context& context, std::span<const ConstBuffer> gradients, Buffer residual,
                                  const float* projectors, float* long_factors) {
  std::vector<kernels::Product> products;
  for (const Matrix& m : matrices_) {
    const ConstBuffer source = factored(m.number, gradients, residual);
    products.push_back({.out = long_factors + offsets_[m.number].long_factor,
                        .left = projectors + offsets_[m.number].short_factor,
                        .right = source.data,
                        .rows = m.rank,
                        .inner = std::min(m.rows, m.columns),
                        .columns = std::max(m.rows, m.columns),
                        .transposed = m.rows < m.columns ? Transposed::none : Transposed::right,
                        .right_format = format_of_matrix(source.dtype)});
  }
  multiply(context, products);
}

void LowRankBucket::multiply_results(const Context& context, std::span<const Buffer> outs, Buffer residual,
                                     Factors factors, float multiple) {
  std::vector<kernels::Product> products;
  for (const Matrix& m : matrices_) {
    const Offsets& at = offsets_[m.number];
    const auto add_product = [&](Buffer out, const float* long_factors, bool adds, float factor) {
      const float *const basis = factors.bases + at.short_factor, *const other = long_factors + at.long_factor;
      products.push_back({.out = out.data,
                          .left = m.rows < m.columns ? basis : other,
                          .right = m.rows < m.columns ? other : basis,
                          .rows = m.rows,
                          .inner = m.rank,
                          .columns = m.columns,
                          .transposed = Transposed::left,
                          .out_format = format_of_matrix(out.dtype),
                          .adds = adds,
                          .factor = factor});
    };
    const Buffer out = outs[m.number];
    add_product(out, factors.means, false, multiple);
    if (residual.data) add_product(residual[{shapes_[m.number].first, out.count}], factors.corrections, true, 1);
  }
  multiply(context, products);
}

void LowRankBucket::run(const Context& context, Step first, Step last) const {
  const OnDevice on(context.device);
  for (Step step = first; step <= last; step = Step(uint8_t(step) + 1))
    context.device.is_host() ? run_on_host(step)
                             : chunk_codecs().run_low_rank(step, bucket_, matrices_, context.stream);
}

void LowRankBucket::run_on_host(Step step) const {
  std::vector<size_t> ends;
  for (const Matrix& matrix : matrices_)
    ends.push_back((ends.empty() ? 0 : ends.back()) + kernels::low_rank::tasks_of(step, bucket_, matrix));
  const size_t threads = residual_count_ < kParallelSlice ? 1 : codec_threads();
  run_in_parallel(ends.empty() ? 0 : ends.back(), threads, [&](size_t task, size_t) {
    const size_t i = size_t(std::ranges::upper_bound(ends, task) - ends.begin());
    kernels::low_rank::run_task(step, bucket_, matrices_[i], uint32_t(task - (i ? ends[i - 1] : 0)));
  });
}

}  // namespace pycoll::codec

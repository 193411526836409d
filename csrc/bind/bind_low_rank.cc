// The kernels of "lowrank" for the matrices of one bucket. See pycoll/codec/factored_bucket.py.
#include <pybind11/stl.h>

#include <algorithm>

#include "bind/bind.h"
#include "bind/borrow.h"
#include "codec/chunk_codecs.h"
#include "core/codec_threads.h"
#include "core/device_stream.h"
#include "core/error.h"
#include "kernels/low_rank.h"

namespace pycoll::bind {
namespace factors {
namespace {

namespace low_rank = kernels::low_rank;
using kernels::ValueFormat, low_rank::Matrix, low_rank::Step;

// The arrays of one call, which are all where the first one is.
class LowRankArrays {
 public:
  // Null for None.
  template <class T = float>
  T* take(py::handle array, size_t count, DType dtype = DType::f32) {
    if (array.is_none()) return nullptr;
    const Buffer memory = borrow(array, count, Access::write);
    PYCOLL_CHECK(memory.dtype == dtype, kName, ": got an array of ", name_of(memory.dtype), ", wanted ",
                 name_of(dtype));
    return reinterpret_cast<T*>(memory.data);
  }
  Buffer borrow(py::handle array, size_t count, Access access) {
    const Buffer memory = held_.emplace_back(array, kName, access).buffer();
    PYCOLL_CHECK(memory.count == count && memory.device == device(), kName, ": got ", memory.count, " elements in ",
                 name_of(memory.device), ", wanted ", count, " in ", name_of(device()));
    return memory;
  }
  static ValueFormat format_of(DType dtype) {
    PYCOLL_CHECK(dtype == DType::f32 || is_half(dtype), kName, ": got ", name_of(dtype), ", wanted f32, f16 or bf16");
    return dtype == DType::f32 ? ValueFormat::f32 : dtype == DType::f16 ? ValueFormat::f16 : ValueFormat::bf16;
  }

  Device device() const { return held_.front().buffer().device; }
  DeviceRuntime::Stream stream() const { return held_.front().stream().value_or(nullptr); }

 private:
  static constexpr const char* kName = "allreduce with PowerSGD";
  std::vector<Borrowed> held_;
};

// Knows where each matrix lies in the bucket's flat arrays. It keeps none of them, and the caller allocates all.
class PyLowRank {
 public:
  using Array = py::handle;
  using Shape = std::array<size_t, 4>;  // rows, columns, rank, and the first element in the residual
  struct Offsets {
    size_t short_factor, long_factor, system, work;
  };

  PyLowRank(const std::vector<Shape>& shapes, size_t residual_count, bool is_first_rule, float bound, uint32_t seed,
            bool keeps_errors)
      : bucket_{nullptr, nullptr, uint32_t(shapes.size()), seed, bound, is_first_rule, keeps_errors},
        residual_count_(residual_count) {
    Offsets next{0, 0, 0, shapes.size()};
    for (const auto& [rows, columns, rank, first] : shapes) {
      const auto [width, length] = std::minmax(rows, columns);
      PYCOLL_CHECK(rank > 0 && rank <= width && length <= INT32_MAX && first + rows * columns <= residual_count,
                   "allreduce with PowerSGD: got rank ", rank, " for a matrix of ", rows, " x ", columns,
                   ", wanted at most its shorter side, and sides below 2^31");
      Matrix& matrix = matrices_.emplace_back();
      matrix.rows = uint32_t(rows), matrix.columns = uint32_t(columns), matrix.rank = uint32_t(rank);
      matrix.number = uint32_t(offsets_.size());
      offsets_.push_back(next), firsts_.push_back(first);
      next.short_factor += (rank + !is_first_rule) * width, next.long_factor += rank * length;
      next.system += 2 * rank * rank, next.work += low_rank::work_count(matrix);
    }
    ends_ = next;
  }

  // The elements of the short factors, the long ones, the systems and the work array.
  py::tuple counts() const { return py::make_tuple(short_count(), ends_.long_factor, ends_.system, ends_.work); }
  // For each matrix, where its short factor, its long one and its flags begin.
  std::vector<std::array<size_t, 3>> offsets() const {
    std::vector<std::array<size_t, 3>> all;
    for (const Offsets& each : offsets_) all.push_back({each.short_factor, each.long_factor, each.work});
    return all;
  }

  // first_guesses: for each matrix None, or an array for its first guess.
  void add_gradients(Array work, const std::vector<Array>& gradients, Array residual,
                     const std::vector<Array>& first_guesses) {
    PYCOLL_CHECK(gradients.size() == matrices_.size() && first_guesses.size() == matrices_.size(),
                 "allreduce with PowerSGD: got ", gradients.size(), " arrays, wanted ", matrices_.size());
    LowRankArrays arrays = begin(work);
    place_residual(arrays, residual);
    for (Matrix& m : matrices_) {
      const Buffer x = arrays.borrow(gradients[m.number], size_t(m.rows) * m.columns, Access::read);
      m.x = x.data, m.x_format = LowRankArrays::format_of(x.dtype);
      m.mean = arrays.take(first_guesses[m.number], size_t(m.rank) * std::max(m.rows, m.columns));
    }
    run(arrays, Step::measure, Step::add_gradient);
  }

  void scale_short(Array work, Array short_factors) {
    LowRankArrays arrays = begin(work);
    place_short(arrays, short_factors);
    run(arrays, Step::scale_short, Step::scale_short);
  }

  void orthonormalize(Array work, Array short_factors, Array bases, Array projectors, Array systems) {
    LowRankArrays arrays = begin(work);
    place_short(arrays, short_factors);
    place(&Matrix::basis, arrays.take(bases, short_count()), &Offsets::short_factor);
    place(&Matrix::projector, arrays.take(projectors, short_count()), &Offsets::short_factor);
    place(&Matrix::system, arrays.take<double>(systems, ends_.system, DType::f64), &Offsets::system);
    run(arrays, Step::round_short, Step::multiply_rows);
    for (bucket_.panel = 0; bucket_.panel < low_rank::kPanels; ++bucket_.panel)
      run(arrays, Step::eliminate_diagonal, Step::eliminate_below);
    run(arrays, Step::combine_rows, Step::round_basis);
  }

  void round_long(Array work, Array long_factors, Array errors, Array means) {
    LowRankArrays arrays = begin(work);
    place(&Matrix::long_factor, arrays.take(long_factors, ends_.long_factor), &Offsets::long_factor);
    place(&Matrix::error, arrays.take(errors, ends_.long_factor), &Offsets::long_factor);
    place(&Matrix::mean, arrays.take(means, ends_.long_factor), &Offsets::long_factor);
    run(arrays, Step::round_long, Step::round_long);
  }

  void make_guesses(Array work, Array means, Array residual) {
    LowRankArrays arrays = begin(work);
    place_residual(arrays, residual);
    place(&Matrix::mean, arrays.take(means, ends_.long_factor), &Offsets::long_factor);
    run(arrays, Step::weigh_long, Step::make_guess);
  }

 private:
  size_t short_count() const { return ends_.short_factor + matrices_.size(); }

  // Forgets the addresses of the last call.
  LowRankArrays begin(Array work) {
    for (Matrix& m : matrices_) {
      Matrix bare{};
      bare.rows = m.rows, bare.columns = m.columns, bare.rank = m.rank, bare.number = m.number;
      m = bare;
    }
    LowRankArrays arrays;
    bucket_.sizes = arrays.take(work, ends_.work), bucket_.shifts = nullptr;
    place(&Matrix::work, bucket_.sizes, &Offsets::work);
    return arrays;
  }
  template <class T>
  void place(T* Matrix::* field, T* flat, size_t Offsets::* offset) {
    PYCOLL_CHECK(flat, "allreduce with PowerSGD: got None, wanted an array");
    for (Matrix& m : matrices_) m.*field = flat + offsets_[m.number].*offset;
  }
  void place_short(LowRankArrays& arrays, Array short_factors) {
    float* const flat = arrays.take(short_factors, short_count());
    place(&Matrix::short_factor, flat, &Offsets::short_factor);
    bucket_.shifts = flat + ends_.short_factor;
  }
  void place_residual(LowRankArrays& arrays, Array residual) {
    if (residual.is_none()) return;
    const Buffer flat = arrays.borrow(residual, residual_count_, Access::write);
    for (Matrix& m : matrices_)
      m.residual = flat.at(firsts_[m.number]), m.residual_format = LowRankArrays::format_of(flat.dtype);
  }

  // A device only enqueues, on the stream that the arrays' library is using.
  void run(const LowRankArrays& arrays, Step first, Step last) const {
    const py::gil_scoped_release unlocked;
    const OnDevice on(arrays.device());
    for (Step step = first; step <= last; step = Step(uint8_t(step) + 1))
      arrays.device().is_host() ? run_on_host(step)
                                : codec::chunk_codecs().run_low_rank(step, bucket_, matrices_, arrays.stream());
  }
  void run_on_host(Step step) const {
    std::vector<size_t> ends;
    for (const Matrix& m : matrices_)
      ends.push_back((ends.empty() ? 0 : ends.back()) + low_rank::tasks_of(step, bucket_, m));
    const size_t threads = residual_count_ < kParallelSlice ? 1 : codec_threads();
    run_in_parallel(ends.empty() ? 0 : ends.back(), threads, [&](size_t task, size_t) {
      const size_t i = size_t(std::ranges::upper_bound(ends, task) - ends.begin());
      low_rank::run_task(step, bucket_, matrices_[i], uint32_t(task - (i ? ends[i - 1] : 0)));
    });
  }

  low_rank::Bucket bucket_;
  const size_t residual_count_;
  std::vector<Matrix> matrices_;
  std::vector<Offsets> offsets_;
  std::vector<size_t> firsts_;
  Offsets ends_;
};

}  // namespace
}  // namespace factors

void bind_low_rank(py::module_& m) {
  using factors::PyLowRank;
  py::class_<PyLowRank>(m, "LowRank")
      .def(py::init<const std::vector<PyLowRank::Shape>&, size_t, bool, float, uint32_t, bool>(), py::arg("shapes"),
           py::arg("residual_count"), py::arg("is_first_rule"), py::arg("bound"), py::arg("seed"),
           py::arg("keeps_errors") = true)
      .def("counts", &PyLowRank::counts)
      .def("offsets", &PyLowRank::offsets)
      .def("add_gradients", &PyLowRank::add_gradients)
      .def("scale_short", &PyLowRank::scale_short)
      .def("orthonormalize", &PyLowRank::orthonormalize)
      .def("round_long", &PyLowRank::round_long)
      .def("make_guesses", &PyLowRank::make_guesses);
}

}  // namespace pycoll::bind

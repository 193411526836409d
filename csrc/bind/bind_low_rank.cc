// Lends Python's arrays to codec::LowRankBucket. See pycoll/codec/factored_bucket.py.
#include <pybind11/stl.h>

#include <algorithm>

#include "bind/bind.h"
#include "bind/borrow.h"
#include "codec/low_rank.h"
#include "core/error.h"

namespace pycoll::bind {
namespace factors {
namespace {

using codec::LowRankBucket;
using Array = py::handle;
constexpr const char* kName = "allreduce with PowerSGD";

// The borrowed arrays of one call, which must all be on the device of `work`.
class LowRankArrays {
 public:
  LowRankArrays(const LowRankBucket& bucket, Array work) : bucket_(bucket), counts_(bucket.counts()) {
    work_ = take(work, counts_.work);
    PYCOLL_CHECK(work_, kName, ": got None, wanted an array");
  }

  Buffer borrow(Array array, size_t count, Access access) {
    const Buffer memory = held_.emplace_back(array, kName, access).buffer();
    PYCOLL_CHECK(memory.count == count && memory.device == device(), kName, ": got ", memory.count, " elements in ",
                 name_of(memory.device), ", wanted ", count, " in ", name_of(device()));
    return memory;
  }
  // Borrows a writable array and returns its data, or null for None.
  template <class T = float>
  T* take(Array array, size_t count, DType dtype = DType::f32) {
    if (array.is_none()) return nullptr;
    const Buffer memory = borrow(array, count, Access::write);
    PYCOLL_CHECK(memory.dtype == dtype, kName, ": got an array of ", name_of(memory.dtype), ", wanted ",
                 name_of(dtype));
    return reinterpret_cast<T*>(memory.data);
  }
  float* short_factors(Array array) { return take(array, counts_.short_factor); }
  float* long_factors(Array array) { return take(array, counts_.long_factor); }
  double* systems(Array array) { return take<double>(array, counts_.system, DType::f64); }
  Buffer residual(Array array) {
    return array.is_none() ? Buffer{} : borrow(array, bucket_.residual_count(), Access::write);
  }

  // Borrows an array for each matrix, with count_of(its shape) elements.
  template <class Memory>
  std::vector<Memory> for_matrices(const std::vector<Array>& given, auto count_of) {
    const auto& shapes = bucket_.shapes();
    PYCOLL_CHECK(given.size() == shapes.size(), kName, ": got ", given.size(), " arrays, wanted ", shapes.size());
    const Access access = std::is_same_v<Memory, Buffer> ? Access::write : Access::read;
    std::vector<Memory> all;
    for (size_t i = 0; i < shapes.size(); ++i) all.push_back(borrow(given[i], count_of(shapes[i]), access));
    return all;
  }

  // Calls a method of the bucket without the GIL, on the stream that the arrays' library is using.
  void run(LowRankBucket& bucket, auto method, const auto&... arguments) const {
    const LowRankBucket::Context context{work_, device(), held_.front().stream().value_or(nullptr)};
    const py::gil_scoped_release unlocked;
    (bucket.*method)(context, arguments...);
  }

 private:
  Device device() const { return held_.front().buffer().device; }

  const LowRankBucket& bucket_;
  const LowRankBucket::Offsets counts_;
  std::vector<Borrowed> held_;
  float* work_ = nullptr;
};

size_t matrix_count(const LowRankBucket::Shape& shape) {
  return shape.rows * shape.columns;
}
size_t guess_count(const LowRankBucket::Shape& shape) {
  return shape.rank * std::max(shape.rows, shape.columns);
}

// Each shape has the rows, the columns, the rank, and the first element in the residual.
LowRankBucket make_bucket(const std::vector<std::array<size_t, 4>>& given, size_t residual_count, bool is_first_rule,
                          float bound, uint32_t seed, bool keeps_errors) {
  std::vector<LowRankBucket::Shape> shapes;
  for (const auto& [rows, columns, rank, first] : given) shapes.push_back({rows, columns, rank, first});
  return {std::move(shapes), residual_count, is_first_rule, bound, seed, keeps_errors};
}

py::tuple counts(const LowRankBucket& bucket) {
  const auto [short_factors, long_factors, systems, work] = bucket.counts();
  return py::make_tuple(short_factors, long_factors, systems, work);
}

// Returns the offsets of each matrix's short factor, long factor and flags.
std::vector<std::array<size_t, 3>> offsets(const LowRankBucket& bucket) {
  std::vector<std::array<size_t, 3>> all;
  for (const auto& each : bucket.offsets()) all.push_back({each.short_factor, each.long_factor, each.work});
  return all;
}

void add_gradients(LowRankBucket& bucket, Array work, const std::vector<Array>& gradients, Array residual,
                   const std::vector<Array>& first_guesses) {
  const auto& shapes = bucket.shapes();
  PYCOLL_CHECK(first_guesses.size() == shapes.size(), kName, ": got ", first_guesses.size(), " guesses, wanted ",
               shapes.size());
  LowRankArrays arrays(bucket, work);
  const auto matrices = arrays.for_matrices<ConstBuffer>(gradients, matrix_count);
  std::vector<float*> guesses;
  for (size_t i = 0; i < shapes.size(); ++i) guesses.push_back(arrays.take(first_guesses[i], guess_count(shapes[i])));
  arrays.run(bucket, &LowRankBucket::add_gradients, matrices, arrays.residual(residual), guesses);
}

void scale_short(LowRankBucket& bucket, Array work, Array short_factors) {
  LowRankArrays arrays(bucket, work);
  arrays.run(bucket, &LowRankBucket::scale_short, arrays.short_factors(short_factors));
}

void orthonormalize(LowRankBucket& bucket, Array work, Array short_factors, Array bases, Array projectors,
                    Array systems) {
  LowRankArrays arrays(bucket, work);
  arrays.run(bucket, &LowRankBucket::orthonormalize, arrays.short_factors(short_factors), arrays.short_factors(bases),
             arrays.short_factors(projectors), arrays.systems(systems));
}

void round_long(LowRankBucket& bucket, Array work, Array long_factors, Array errors, Array means) {
  LowRankArrays arrays(bucket, work);
  arrays.run(bucket, &LowRankBucket::round_long, arrays.long_factors(long_factors), arrays.long_factors(errors),
             arrays.long_factors(means));
}

void make_guesses(LowRankBucket& bucket, Array work, Array means, Array residual) {
  LowRankArrays arrays(bucket, work);
  arrays.run(bucket, &LowRankBucket::make_guesses, arrays.long_factors(means), arrays.residual(residual));
}

void multiply_short(LowRankBucket& bucket, Array work, const std::vector<Array>& gradients, Array residual,
                    const std::vector<Array>& guesses, Array short_factors) {
  LowRankArrays arrays(bucket, work);
  const auto starts = arrays.for_matrices<ConstBuffer>(guesses, guess_count);
  for (const ConstBuffer& guess : starts)
    PYCOLL_CHECK(guess.dtype == DType::f32, kName, ": got factors of ", name_of(guess.dtype), ", wanted f32");
  arrays.run(bucket, &LowRankBucket::multiply_short, arrays.for_matrices<ConstBuffer>(gradients, matrix_count),
             arrays.residual(residual), starts, arrays.short_factors(short_factors));
}

void multiply_long(LowRankBucket& bucket, Array work, const std::vector<Array>& gradients, Array residual,
                   Array projectors, Array long_factors) {
  LowRankArrays arrays(bucket, work);
  arrays.run(bucket, &LowRankBucket::multiply_long, arrays.for_matrices<ConstBuffer>(gradients, matrix_count),
             arrays.residual(residual), arrays.short_factors(projectors), arrays.long_factors(long_factors));
}

void multiply_results(LowRankBucket& bucket, Array work, const std::vector<Array>& outs, Array residual, Array bases,
                      Array means, Array corrections, float multiple) {
  LowRankArrays arrays(bucket, work);
  const LowRankBucket::Factors factors{arrays.short_factors(bases), arrays.long_factors(means),
                                       arrays.long_factors(corrections)};
  arrays.run(bucket, &LowRankBucket::multiply_results, arrays.for_matrices<Buffer>(outs, matrix_count),
             arrays.residual(residual), factors, multiple);
}

}  // namespace
}  // namespace factors

void bind_low_rank(py::module_& m) {
  py::class_<codec::LowRankBucket>(m, "LowRank")
      .def(py::init(&factors::make_bucket), py::arg("shapes"), py::arg("residual_count"), py::arg("is_first_rule"),
           py::arg("bound"), py::arg("seed"), py::arg("keeps_errors") = true)
      .def("counts", &factors::counts)
      .def("offsets", &factors::offsets)
      .def("add_gradients", &factors::add_gradients)
      .def("scale_short", &factors::scale_short)
      .def("orthonormalize", &factors::orthonormalize)
      .def("round_long", &factors::round_long)
      .def("make_guesses", &factors::make_guesses)
      .def("multiply_short", &factors::multiply_short)
      .def("multiply_long", &factors::multiply_long)
      .def("multiply_results", &factors::multiply_results);
}

}  // namespace pycoll::bind

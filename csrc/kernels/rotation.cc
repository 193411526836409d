#include "kernels/rotation.h"

#include <cmath>
#include <vector>

#include "kernels/cpu/tables.h"

namespace pycoll::kernels {
namespace {

double inner_product(const double* a, const double* b, size_t size) {
  double sums[4] = {};  // Four sums hide the latency of an addition.
  size_t i = 0;
  for (; i + 4 <= size; i += 4)
    for (size_t lane = 0; lane < 4; ++lane) sums[lane] += a[i + lane] * b[i + lane];
  for (; i < size; ++i) sums[0] += a[i] * b[i];
  return (sums[0] + sums[1]) + (sums[2] + sums[3]);
}

void add_multiple(double* to, double factor, const double* from, size_t size) {
  for (size_t i = 0; i < size; ++i) to[i] += factor * from[i];
}

}  // namespace

void add_product(const MatrixProduct& product) {
  pick(&Tables::product).add(product);
}

void find_reflections(const float* sketch, size_t size, size_t count, const Reflections& out) {
  std::vector<double> vs(size * count), ws(size * count);
  std::vector<bool> is_pivot(size);
  for (size_t k = 0; k < count; ++k) {
    double *const v = &vs[k * size], *const w = &ws[k * size];
    for (size_t i = 0; i < size; ++i) w[i] = v[i] = sketch[i * count + k];
    for (size_t j = 0; j < k; ++j) add_multiple(v, inner_product(&ws[j * size], w, size), &vs[j * size], size);

    size_t pivot = size;
    for (size_t i = 0; i < size; ++i) {
      if (is_pivot[i])
        v[i] = 0;
      else if (pivot == size || std::fabs(v[i]) > std::fabs(v[pivot]))
        pivot = i;
    }
    is_pivot[pivot] = true;
    const double norm = std::sqrt(inner_product(v, v, size));
    out.pivots[k] = int64_t(pivot), out.norms[k] = float(norm);

    // With v of length 1, the reflection is I - 2 v v'. A column of zeros needs none.
    v[pivot] += std::copysign(norm, v[pivot]);
    const double scale = norm > 0 ? 1 / std::sqrt(inner_product(v, v, size)) : 0;
    for (size_t i = 0; i < size; ++i) v[i] *= scale, w[i] = -2 * v[i];
    for (size_t j = 0; j < k; ++j) add_multiple(w, -2 * inner_product(&vs[j * size], v, size), &ws[j * size], size);
    for (size_t i = 0; i < size; ++i) out.v[i * count + k] = float(v[i]), out.w[i * count + k] = float(w[i]);
  }
}

}  // namespace pycoll::kernels

// The bodies behind topk.h: one table of functions per instruction set.
#pragma once
#include <cstddef>
#include <cstdint>

namespace pycoll::kernels {

// Elements that may be among the largest, in ascending order of their indices.
struct Candidates {
  static constexpr size_t kSlack = 2048;  // extra entries allocated, since kernels notice a full list late

  uint32_t* index;
  float* value;
  size_t entries, room;
};

// The arguments of collect(), which adds the elements of in[begin, end), plus any residual, whose magnitude exceeds
// `above` to the candidates. The residual becomes in + residual, and 0 for candidates. It stops early when there is no
// room left, and returns where.
struct Collect {
  const float* in;
  float* residual;
  size_t begin, end;
  int32_t above;
};

struct TopkTable {
  size_t (*collect)(const Collect&, Candidates&);
};

}  // namespace pycoll::kernels

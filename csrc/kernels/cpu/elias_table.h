// The bodies behind elias.h: one table of functions per instruction set.
#pragma once
#include "kernels/elias.h"

namespace pycoll::kernels {

struct EliasTable {
  void (*encode)(const EliasLayout&, const float* in, float* residual, std::byte* payload, const FeedbackRule&,
                 float* decoded);
  EliasFault (*check)(const EliasLayout&, const std::byte* payload);
  void (*into)(const EliasLayout&, float* out, const std::byte* payload);
  void (*add)(const EliasLayout&, float* acc, const std::byte* payload);
};

}  // namespace pycoll::kernels

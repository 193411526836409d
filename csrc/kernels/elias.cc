#include "kernels/elias.h"

#include "kernels/cpu/tables.h"

namespace pycoll::kernels {

void encode_elias(const EliasLayout& layout, const float* in, float* residual, std::byte* payload,
                  const FeedbackRule& rule) {
  pick(&Tables::elias).encode(layout, in, residual, payload, rule);
}

EliasFault check_elias(const EliasLayout& layout, const std::byte* payload) {
  return pick(&Tables::elias).check(layout, payload);
}

void decode_elias(Store store, const EliasLayout& layout, float* out, const std::byte* payload) {
  (store == Store::into ? pick(&Tables::elias).into : pick(&Tables::elias).add)(layout, out, payload);
}

}  // namespace pycoll::kernels

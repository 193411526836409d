#include "kernels/elias.h"

#include <cstring>
#include <mutex>

#include "core/codec_threads.h"
#include "kernels/cpu/tables.h"
#include "kernels/zeros.h"

namespace pycoll::kernels {
namespace {

// Calls body(the layout of a slice, its first element, its first byte).
void for_elias_slices(const EliasLayout& layout, auto&& body) {
  for_parallel_slices(layout.count,
                      [&](Range slice) { body(layout.of(slice.count), slice.begin, layout.of(slice.begin).bytes()); });
}

}  // namespace

void encode_elias(const EliasLayout& layout, const float* in, float* residual, std::byte* payload,
                  const FeedbackRule& rule, float* decoded) {
  const auto encode = pick(&Tables::elias).encode;
  for_slices_to_encode(
      in, residual, layout.count,
      [&](Range slice) {
        const size_t at = slice.begin;
        encode(layout.of(slice.count), in + at, residual ? residual + at : nullptr, payload + layout.of(at).bytes(),
               rule, decoded ? decoded + at : nullptr);
      },
      [&](Range block) {
        std::memset(payload + layout.of(block.begin).bytes(), 0, layout.of(block.count).bytes());
        if (decoded && decoded != in) clear(decoded + block.begin, block.count);
      });
}

EliasFault check_elias(const EliasLayout& layout, const std::byte* payload) {
  EliasFault first;
  std::mutex mutex;
  for_elias_slices(layout, [&](const EliasLayout& slice, size_t at, size_t byte) {
    EliasFault fault = pick(&Tables::elias).check(slice, payload + byte);
    if (!fault.kind) return;
    fault.block += at / EliasLayout::kBlock;
    const std::lock_guard lock(mutex);
    if (!first.kind || fault.block < first.block) first = fault;
  });
  return first;
}

void decode_elias(Store store, const EliasLayout& layout, float* out, const std::byte* payload) {
  const auto decode = store == Store::into ? pick(&Tables::elias).into : pick(&Tables::elias).add;
  for_elias_slices(layout,
                   [&](const EliasLayout& slice, size_t at, size_t byte) { decode(slice, out + at, payload + byte); });
}

}  // namespace pycoll::kernels

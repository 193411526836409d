// Hands the whole tiles, and then the shorter one, to the body of the instruction set in use.
#include "kernels/tiles.h"

#include <cstring>

#include "core/codec_threads.h"
#include "kernels/cpu/tables.h"
#include "kernels/zeros.h"

namespace pycoll::kernels {
namespace {

// AVX-512 selects, checks and decodes with the body of AVX2.
const TilesEncoder& encoder_of(const TileRecord& record) {
  return record.mark_bits ? pick(&Tables::tiles) : pick(&Tables::dense_tiles);
}

// Calls body(run, its first element, its first byte).
template <class Body>
void for_runs(const TileLayout& layout, Body body) {
  const size_t tiles = layout.whole_tiles;
  if (tiles) body(TileRun{layout.whole, tiles}, size_t(0), size_t(0));
  if (layout.last.length) body(TileRun{layout.last, 1}, tiles * layout.whole.length, tiles * layout.whole.bytes);
}

// Calls for_runs() on a slice. Its first run carries the rule, which bounds the whole slice.
template <class Body>
void for_runs_of(const TileLayout& layout, Range slice, const FeedbackRule& rule, Body body) {
  for_runs(layout.of(slice.count), [&](TileRun run, size_t element, size_t byte) {
    if (element == 0) run.rule = rule, run.bounded = slice.count;
    body(run, slice.begin + element, layout.of(slice.begin).record_bytes() + byte);
  });
}

size_t count_of(const TileLayout& layout) {
  return layout.whole_tiles * layout.whole.length + layout.last.length;
}

}  // namespace

void encode_tiles(const TileLayout& layout, const float* in, float* residual, std::byte* payload,
                  const FeedbackRule& rule) {
  const auto encode = [&](const TileRun& run, size_t element, size_t byte) {
    encoder_of(run.record).encode(run, in + element, residual ? residual + element : nullptr, payload + byte);
  };
  for_slices_to_encode(
      in, residual, count_of(layout), [&](Range slice) { for_runs_of(layout, slice, rule, encode); },
      [&](Range zeros) {
        std::memset(payload + layout.of(zeros.begin).record_bytes(), 0, layout.of(zeros.count).record_bytes());
      });
  for (size_t byte = layout.record_bytes(); byte < layout.bytes(); ++byte) payload[byte] = std::byte{0};
}

TileFault check_tiles(const TileLayout& layout, const std::byte* payload) {
  TileFault fault;
  for_runs(layout, [&](const TileRun& run, size_t element, size_t byte) {
    if (fault.kind) return;
    fault = pick(&Tables::tiles).check(run, payload + byte);
    fault.tile += element / layout.whole.length;
  });
  return fault;
}

void decode_tiles(Store store, const TileLayout& layout, float* out, const std::byte* payload) {
  const auto decode = [&](const TileRun& run, size_t element, size_t byte) {
    (store == Store::into ? pick(&Tables::tiles).into : pick(&Tables::tiles).add)(run, out + element, payload + byte);
  };
  for_parallel_slices(count_of(layout), [&](Range slice) { for_runs_of(layout, slice, {}, decode); });
}

}  // namespace pycoll::kernels

// Hands the whole tiles, and then the shorter one, to the body of the instruction set in use.
#include "kernels/tiles.h"

#include "core/codec_threads.h"
#include "kernels/cpu/tables.h"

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

// The same on the codec's threads. A run that begins a slice has the rule, which bounds all of that slice.
template <class Body>
void for_parallel_runs(const TileLayout& layout, const FeedbackRule& rule, Body body) {
  const size_t tile = layout.whole.length;
  for_parallel_slices(layout.whole_tiles * tile + layout.last.length, [&](Range slice) {
    TileLayout part = layout;
    part.whole_tiles = slice.count / tile;
    if (slice.count % tile == 0) part.last = {};
    for_runs(part, [&](TileRun run, size_t element, size_t byte) {
      if (element == 0) run.rule = rule, run.bounded = slice.count;
      body(run, slice.begin + element, slice.begin / tile * layout.whole.bytes + byte);
    });
  });
}

}  // namespace

void encode_tiles(const TileLayout& layout, const float* in, float* residual, std::byte* payload,
                  const FeedbackRule& rule) {
  for_parallel_runs(layout, rule, [&](const TileRun& run, size_t element, size_t byte) {
    encoder_of(run.record).encode(run, in + element, residual ? residual + element : nullptr, payload + byte);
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
  for_parallel_runs(layout, {}, [&](const TileRun& run, size_t element, size_t byte) {
    (store == Store::into ? pick(&Tables::tiles).into : pick(&Tables::tiles).add)(run, out + element, payload + byte);
  });
}

}  // namespace pycoll::kernels

// The kernels of tiles.h over one instruction set, Isa. A tile is read from memory once, and all else happens in the
// first-level cache. Records are made and read on the stack, where whole words and vectors may pass their end.
//
// In an anonymous namespace, and nothing from std is called; reduce_body.h explains why.
#pragma once
#include "kernels/cpu/tile_positions.h"
#include "kernels/cpu/tile_select.h"
#include "kernels/cpu/two_bits_body.h"

namespace pycoll::kernels {
namespace {
namespace tiled {

constexpr size_t kSpare = 128;  // bytes behind a record
using RecordBytes = std::byte[kMostTile * 4 + kMostTile / 8 + kSpare];

template <class Isa, class Grid>
void write_scaled(const InPlace& x, size_t padded, std::byte* record) {
  const float scale = scale_of<Isa, Grid>(x, padded, padded);
  store(record, scale);
  encode_block<Isa, Grid>(x, padded, Nearest{}, scale, record + 4);
}

template <class Isa, class Grid>
void read_scaled(float* values, size_t count, const std::byte* record) {
  for (size_t i = 0; i < count; i += kGroup)
    decode_group<Isa, Grid, Into>(values + i, record + 4 + i * Grid::bits / 8, load<float>(record));
}

// Writes `count` values, and replaces them by their error. Zeros must pad them up to the record's entries and 32 more.
template <class Isa>
void write_values(const TileRecord& record, float* values, size_t count, std::byte* bits) {
  const size_t padded = (record.entries + kGroup - 1) / kGroup * kGroup;
  const InPlace x{values};
  switch (record.width) {
    case 2: return write_two_bits<Isa>(x, count, sum_of_sizes<Isa>(x, padded) / float(count), record.entries, bits);
    case 4: return write_scaled<Isa, Int4Grid>(x, padded, bits);
    case 8: return write_scaled<Isa, Int8Grid>(x, padded, bits);
    case 16: return halve_all<Isa, BFloat16<Isa>>(x, padded, bits);
    default:
      for (size_t i = 0; i < padded; i += kLanes<Isa>) {
        store(bits + 4 * i, canonical(x.at<Floats<Isa>>(i)));
        x.lose(i, Floats<Isa>{});
      }
  }
}

template <class Isa>
void read_values(const TileRecord& record, float* values, size_t count, const std::byte* bits) {
  using F = Floats<Isa>;
  switch (record.width) {
    case 2: return read_two_bits<Isa, Into>(values, count, record.entries, bits);
    case 4: return read_scaled<Isa, Int4Grid>(values, count, bits);
    case 8: return read_scaled<Isa, Int8Grid>(values, count, bits);
    default:
      for (size_t i = 0; i < count; i += kLanes<Isa>)
        Into::take(values + i,
                   record.width == 16 ? BFloat16<Isa>::template read<F>(bits + 2 * i) : load<F>(bits + 4 * i));
  }
}

template <class Isa, bool feedback>
void encode_largest(const TileRun& run, const float* in, float* residual, std::byte* records) {
  const TileRecord record = run.record;
  Selector<Isa, feedback> selector(record);
  Entries entries;
  auto& [chosen, positions, values, count] = entries;
  RecordBytes bits;
  for (size_t t = 0; t < run.tiles; ++t) {
    float* const lost = feedback ? residual + t * record.length : nullptr;
    selector.choose(in + t * record.length, lost, t + 1 < run.tiles ? record.length : 0, entries);
    const bool has_non_finite = feedback && entries.has_non_finite();
    if (has_non_finite) {
      for (size_t i = 0; i < record.length; ++i) lost[i] = canonical(lost[i]);
      selector.choose_again(entries);
    }
    for (size_t i = count; i < record.entries + kGroup; i += kGroup) {
      memset(values + i, 0, kGroup * sizeof(float));
      memset(positions + i, 0, kGroup * sizeof(uint16_t));
    }
    selector.prefetch(kBurst);
    write_values<Isa>(record, values, count, bits);
    selector.prefetch(kBurst);
    BitWriter writer(bits, record.lows);
    if (record.low_bits) {
      write_elias_fano<Isa>(record, positions, count, writer);
    } else {
      writer.append(bytes_at(chosen), record.mark_bits);
    }
    memcpy(records + t * record.bytes, bits, record.bytes);
    selector.prefetch.finish();
    if constexpr (feedback) {
      entries.scatter(lost);
      if (!has_non_finite) continue;
      for (size_t i = 0; i < record.length; ++i) lost[i] = lost[i] - lost[i] == 0 ? lost[i] : 0;
    }
  }
}

template <class Isa>
void encode(const TileRun& run, const float* in, float* residual, std::byte* records) {
  if (run.record.mark_bits == 0) return encode_dense<Isa>(run, in, residual, records);
  (residual ? encode_largest<Isa, true> : encode_largest<Isa, false>)(run, in, residual, records);
}

// Returns record t with kSpare readable bytes after it: in place, or in `copy` near the end of the payload.
inline const std::byte* readable(const TileRun& run, const std::byte* records, size_t t, RecordBytes& copy) {
  const size_t bytes = run.record.bytes;
  if ((run.tiles - t - 1) * bytes >= kSpare) return records + t * bytes;
  memcpy(copy, records + t * bytes, bytes);
  memset(copy + bytes, 0, kSpare);
  return copy;
}

template <class Isa>
TileFault::Kind check_positions(const TileRecord& record, const std::byte* bits) {
  const Marks marks(record, bits);
  if (marks.ones() > record.entries) return TileFault::too_many;
  if (record.low_bits == 0) return TileFault::none;
  Positions positions;
  const size_t count = read_positions<Isa>(record, bits, marks, positions);
  uint16_t descents = 0;
  for (size_t i = 1; i < count; ++i) descents |= positions[i - 1] >= positions[i];
  if (descents) return TileFault::out_of_order;
  return count && positions[count - 1] >= record.length ? TileFault::outside : TileFault::none;
}

template <class Isa>
TileFault check(const TileRun& run, const std::byte* records) {
  const TileRecord record = run.record;
  RecordBytes copy;
  for (size_t t = 0; t < run.tiles; ++t) {
    if (record.values && !is_record_start(load<uint32_t>(records + t * record.bytes), record.width))
      return {TileFault::scale, t};
    if (record.mark_bits == 0) continue;
    if (const auto kind = check_positions<Isa>(record, readable(run, records, t, copy))) return {kind, t};
  }
  return {TileFault::none, 0};
}

// Decodes a run of tiles. While one is written, the next one's cache lines are prefetched, since they are too far apart
// for the hardware prefetcher.
template <class Isa, class Sink>
void decode(const TileRun& run, float* out, const std::byte* records) {
  const TileRecord record = run.record;
  if (record.mark_bits == 0) return decode_dense<Isa, Sink>(run, out, records);
  Positions both[2] = {};
  TileValues values;
  RecordBytes copy;
  size_t count = 0;
  for (size_t t = 0; t <= run.tiles; ++t) {
    const uint16_t* const positions = both[(t + 1) % 2];
    const std::byte* const bits = t < run.tiles ? readable(run, records, t, copy) : nullptr;
    const size_t found = bits ? read_positions<Isa>(record, bits, Marks(record, bits), both[t % 2]) : 0;
    if (t > 0) {
      float* const tile = out + (t - 1) * record.length;
      if constexpr (std::is_same_v<Sink, Into>) memset(tile, 0, record.length * sizeof(float));
      const uint16_t* const next = both[t % 2];
#pragma GCC unroll 4
      for (size_t i = 0; i < count; ++i) {
        __builtin_prefetch(tile + record.length + next[i], 1, 2);
        Sink::take(tile + positions[i], values[i]);
      }
    }
    if (bits) read_values<Isa>(record, values, count = found, bits);
  }
}

template <class Isa>
constexpr TilesTable table_of() {
  return {{encode<Isa>}, check<Isa>, decode<Isa, Into>, decode<Isa, Add>};
}

}  // namespace tiled
}  // namespace
}  // namespace pycoll::kernels

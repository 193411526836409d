// The payloads of top-k and random-k between the GPUs of a node: lists of indices and f32 values. Only the device knows
// their length. Values are rounded in place to what the wire format would carry, so results are those of the CPU.
#pragma once
#include "kernels/chunk_codec.h"
#include "kernels/device/entries_body.h"

namespace pycoll::kernels::device {
namespace {

// The number of entries, their ascending indices, and their values, each aligned to 16 bytes.
struct EntryList {
  Chunk chunk;

  PYCOLL_ANYWHERE uint64_t room() const { return round_up(chunk.entries, 4); }
  PYCOLL_ANYWHERE uint64_t bytes() const { return 16 + 8 * room(); }
  PYCOLL_ANYWHERE uint32_t* head() const { return reinterpret_cast<uint32_t*>(chunk.payload); }
  PYCOLL_ANYWHERE uint32_t* index() const { return head() + 4; }
  PYCOLL_ANYWHERE float* value() const { return reinterpret_cast<float*>(index() + room()); }
  PYCOLL_ANYWHERE Entries entries() const { return {index(), value()}; }

  PYCOLL_DEVICE uint32_t size() const { return *head() < chunk.entries ? *head() : chunk.entries; }
  // Returns the number of entries whose index is less than `bound`.
  PYCOLL_DEVICE uint32_t below(uint32_t bound) const {
    uint32_t begin = 0, end = size();
    while (begin < end) {
      const uint32_t middle = begin + (end - begin) / 2;
      if (index()[middle] < bound) {
        begin = middle + 1;
      } else {
        end = middle;
      }
    }
    return begin;
  }
};

// Rounds the values that one sparse wire would carry. A warp takes the values that share a scale.
struct RoundList {
  EntryList list;
  float* residual;         // or null
  const uint32_t* bounds;  // The wire covers [bounds[0], bounds[1]), or the whole chunk if this is null.
  float weight;            // With bounds, weight * error is added to the residual. Without, the error replaces it.
  ValueFormat format;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    const uint32_t low = bounds ? bounds[0] : 0, high = bounds ? bounds[1] : list.chunk.count;
    const uint32_t begin = list.below(low), end = list.below(high), block = 1u << log_values_block(format);
    const SparseLayout layout(high - low, end - begin, format);
    if (layout.bytes > layout.dense_bytes()) return;  // Such a wire is dense f32.
    const uint32_t stride = on.blocks() * kWarps * block;
    for (uint32_t first = begin + (on.block() * kWarps + warp(on)) * block; first < end; first += stride)
      round_block(on, first, end - first < block ? end : first + block);
  }

 private:
  template <class C>
  PYCOLL_DEVICE void round_block(C& on, uint32_t begin, uint32_t end) const {
    float* const value = list.value();
    uint32_t absmax = 0;
    for (uint32_t i = begin + lane(on); i < end; i += kWarp)
      absmax = size_of(value[i]) > absmax ? size_of(value[i]) : absmax;
    absmax = on.max(absmax);
    for (uint32_t i = begin + lane(on); i < end; i += kWarp) {
      const float carried = rounded(value[i], absmax), error = value[i] - carried, lost = is_finite(error) ? error : 0;
      value[i] = carried;
      if (!residual) continue;
      float& kept = residual[list.index()[i]];
      kept = bounds ? kept + lost * weight : lost;
    }
  }
  PYCOLL_DEVICE float rounded(float x, uint32_t absmax) const {
    switch (format) {
      case ValueFormat::f16: return Written<ValueFormat::f16>::widen(Written<ValueFormat::f16>::narrow(x));
      case ValueFormat::bf16: return Written<ValueFormat::bf16>::widen(Written<ValueFormat::bf16>::narrow(x));
      case ValueFormat::int8: return quantized<CodesOf<Grid::int8>>(x, absmax);
      default: return quantized<CodesOf<Grid::int4>>(x, absmax);
    }
  }
  template <class Codes>
  PYCOLL_DEVICE static float quantized(float x, uint32_t absmax) {
    const float scale = scale_of<Codes>(absmax);
    return canonical(Codes::value(scale > 0 ? Codes::code(x * (1 / scale)) : 0, 0) * scale);
  }
};

// Shared memory of SumLists.
struct ListSums {
  float sum[kTile];
  uint32_t span[Chunks::kMost][2];  // the range of each rank's entries in the tile
};

// The fused sum: a block adds every rank's entries of one tile in shared memory, in rank order.
struct SumLists {
  Chunks from;
  const float* own;        // the dense term of the rank without a list
  float* residual;         // that term's residual, or null
  const uint32_t* bounds;  // If set, the sum is 0 outside [bounds[0], bounds[1]).
  Floats out;
  int divisor;

  uint64_t blocks() const { return (out.count + kTile - 1) / kTile; }
  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on) const {
    ListSums& tile = on.template shared<ListSums>();
    const uint32_t first = on.block() * kTile, length = out.count - first < kTile ? uint32_t(out.count - first) : kTile;
    for (uint32_t i = on.thread(); i < length; i += kThreads) tile.sum[i] = 0;
    if (const uint32_t rank = on.thread() / 2, side = on.thread() % 2; rank < from.size && from.of[rank].payload) {
      uint32_t edge = first + side * length;
      if (bounds) edge = edge < bounds[0] ? bounds[0] : edge > bounds[1] ? bounds[1] : edge;
      tile.span[rank][side] = EntryList{from.of[rank]}.below(edge);
    }
    on.sync();
    PYCOLL_NO_UNROLL
    for (uint32_t rank = 0; rank < from.size; ++rank) {
      if (const EntryList list{from.of[rank]}; list.chunk.payload) {
        if (tile.span[rank][0] >= tile.span[rank][1]) continue;
        for (uint32_t e = tile.span[rank][0] + on.thread(); e < tile.span[rank][1]; e += kThreads)
          if (const uint32_t i = list.index()[e] - first; i < length) tile.sum[i] += list.value()[e];
      } else {
        for (uint32_t i = on.thread(); i < length; i += kThreads) {
          tile.sum[i] += residual ? residual[first + i] + own[first + i] : own[first + i];
          if (residual) residual[first + i] = 0;
        }
      }
      on.sync();
    }
    for (uint32_t i = on.thread(); i < length; i += kThreads)
      out.data[first + i] = canonical(divisor == 1 ? tile.sum[i] : tile.sum[i] / float(divisor));
  }
};

struct PutList {
  EntryList list;
  float* out;  // 0 before

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    share(on, list.size(), [&](uint64_t e) {
      if (const uint32_t i = list.index()[e]; i < list.chunk.count) out[list.chunk.begin + i] = list.value()[e];
    });
  }
};

}  // namespace
}  // namespace pycoll::kernels::device

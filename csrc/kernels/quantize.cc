// Hands every call to the body of the instruction set in use.
#include "kernels/quantize.h"

#include <array>
#include <bit>
#include <cassert>
#include <cstring>

#include "core/codec_threads.h"
#include "kernels/cpu/tables.h"
#include "kernels/zeros.h"

namespace pycoll::kernels {
namespace {

constexpr size_t kBits[kGrids] = {8, 4, 8, 8, 1};

[[maybe_unused]] bool is_block(uint32_t block) {
  return std::has_single_bit(block) && block >= kLeastBlock && block <= kMostBlock;
}

Half half_of(DType dtype) {
  assert(is_half(dtype));
  return dtype == DType::f16 ? Half::f16 : Half::bf16;
}

// Returns the scales and the codes of a range of a payload's elements.
template <class Byte>
std::array<std::span<Byte>, 2> bytes_of(Grid grid, uint32_t block, Byte* payload, size_t count, Range range) {
  const size_t bits = kBits[int(grid)];
  return {{{payload + range.begin / block * 4, (range.count + block - 1) / block * 4},
           {payload + scale_bytes(block, count) + range.begin * bits / 8, (range.count * bits + 7) / 8}}};
}

}  // namespace

size_t scale_bytes(uint32_t block, size_t count) {
  return ((count + block - 1) / block * 4 + 15) / 16 * 16;
}

size_t quantized_bytes(Grid grid, uint32_t block, size_t count) {
  return scale_bytes(block, count) + (count * kBits[int(grid)] + 7) / 8;
}

void quantize(const Quantizer& quantizer, const float* in, float* residual, size_t count, std::byte* payload,
              const FeedbackRule& rule) {
  assert(is_block(quantizer.block));
  if (count == 0) return;  // payload may be null
  const size_t scales = (count + quantizer.block - 1) / quantizer.block * 4,
               padded = scale_bytes(quantizer.block, count);
  std::memset(payload + scales, 0, padded - scales);
  const auto body = pick(&Tables::quantize).quantize[int(quantizer.grid)];
  for_slices_to_encode(
      in, residual, count,
      [&](Range slice) {
        const size_t at = slice.begin;
        const auto to = bytes_of(quantizer.grid, quantizer.block, payload, count, slice);
        Quantizer of_slice = quantizer;
        of_slice.index += at;
        body({of_slice, in + at, residual ? residual + at : nullptr, slice.count, to[0].data(), to[1].data(), rule});
      },
      [&](Range zeros) {
        for (const Bytes to : bytes_of(quantizer.grid, quantizer.block, payload, count, zeros))
          std::memset(to.data(), 0, to.size());
      });
}

void dequantize(Store store, Grid grid, uint32_t block, float* out, const std::byte* payload, size_t count,
                Range range) {
  assert(is_block(block));
  const QuantizeTable& table = pick(&Tables::quantize);
  const auto body = (store == Store::into ? table.into : table.add)[int(grid)];
  for_parallel_slices(range.count, [&](Range slice) {
    const auto from = bytes_of(grid, block, payload, count, {range.begin + slice.begin, slice.count});
    body({block, out + slice.begin, slice.count, from[0].data(), from[1].data()});
  });
}

bool has_zero_bits(Grid grid, uint32_t block, const std::byte* payload, size_t count, Range range) {
  const auto [scales, codes] = bytes_of(grid, block, payload, count, range);
  return is_zero(scales) && is_zero(codes);
}

void dequantize_into(Grid grid, uint32_t block, float* out, const std::byte* payload, size_t count) {
  dequantize(Store::into, grid, block, out, payload, count, {0, count});
}

void dequantize_add(Grid grid, uint32_t block, float* acc, const std::byte* payload, size_t count) {
  dequantize(Store::add, grid, block, acc, payload, count, {0, count});
}

void halve(DType half, const float* in, float* residual, size_t count, std::byte* halves, const FeedbackRule& rule) {
  const auto body = pick(&Tables::quantize).halve[int(half_of(half))];
  for_slices_to_encode(
      in, residual, count,
      [&](Range slice) {
        const size_t at = slice.begin;
        body(in + at, residual ? residual + at : nullptr, slice.count, halves + 2 * at, rule);
      },
      [&](Range zeros) { std::memset(halves + 2 * zeros.begin, 0, 2 * zeros.count); });
}

void halves_add(DType half, float* acc, const std::byte* halves, size_t count) {
  pick(&Tables::quantize).halves_add[int(half_of(half))](acc, halves, count);
}

void bound_residual(const FeedbackRule& rule, const float* in, float* residual, size_t count, uint32_t block) {
  pick(&Tables::quantize).bound(rule, in, residual, count, block);
}

}  // namespace pycoll::kernels

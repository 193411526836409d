// Hands every call to the body of the instruction set in use.
#include "kernels/quantize.h"

#include <array>
#include <bit>
#include <cassert>
#include <cstring>

#include "core/codec_threads.h"
#include "kernels/cpu/tables.h"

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

void dequantize_by(auto body, Grid grid, uint32_t block, float* out, const std::byte* payload, size_t count) {
  assert(is_block(block));
  const std::byte* const codes = payload + scale_bytes(block, count);
  for_parallel_slices(count, [&](Range slice) {
    const size_t at = slice.begin;
    body({block, out + at, slice.count, payload + at / block * 4, codes + at * kBits[int(grid)] / 8});
  });
}

}  // namespace

size_t scale_bytes(uint32_t block, size_t count) {
  return ((count + block - 1) / block * 4 + 15) / 16 * 16;
}

size_t quantized_bytes(Grid grid, uint32_t block, size_t count) {
  return scale_bytes(block, count) + (count * kBits[int(grid)] + 7) / 8;
}

void quantize(const Quantizer& how, const float* in, float* residual, size_t count, std::byte* payload,
              const FeedbackRule& rule) {
  assert(is_block(how.block));
  if (count == 0) return;  // payload may be null
  const size_t scales = (count + how.block - 1) / how.block * 4, padded = scale_bytes(how.block, count);
  std::memset(payload + scales, 0, padded - scales);
  const auto body = pick(&Tables::quantize).quantize[int(how.grid)];
  for_parallel_slices(count, [&](Range slice) {
    const size_t at = slice.begin;
    Quantizer of_slice = how;
    of_slice.index += at;
    body({of_slice, in + at, residual ? residual + at : nullptr, slice.count, payload + at / how.block * 4,
          payload + padded + at * kBits[int(how.grid)] / 8, rule});
  });
}

void dequantize_into(Grid grid, uint32_t block, float* out, const std::byte* payload, size_t count) {
  dequantize_by(pick(&Tables::quantize).into[int(grid)], grid, block, out, payload, count);
}

void dequantize_add(Grid grid, uint32_t block, float* acc, const std::byte* payload, size_t count) {
  dequantize_by(pick(&Tables::quantize).add[int(grid)], grid, block, acc, payload, count);
}

void halve(DType half, const float* in, float* residual, size_t count, std::byte* halves, const FeedbackRule& rule) {
  pick(&Tables::quantize).halve[int(half_of(half))](in, residual, count, halves, rule);
}

void halves_add(DType half, float* acc, const std::byte* halves, size_t count) {
  pick(&Tables::quantize).halves_add[int(half_of(half))](acc, halves, count);
}

void bound_residual(const FeedbackRule& rule, const float* in, float* residual, size_t count, uint32_t block) {
  pick(&Tables::quantize).bound(rule, in, residual, count, block);
}

}  // namespace pycoll::kernels

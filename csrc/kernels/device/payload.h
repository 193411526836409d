// A payload of blocks in memory, as threads read and write it: scales, zeros up to a multiple of 16 bytes, codes.
#pragma once
#include "kernels/device/checksum_body.h"
#include "kernels/device/codes.h"

namespace pycoll::kernels::device {
namespace {

struct Payload {
  std::byte* data;
  uint64_t count;
  uint32_t log_block;

  PYCOLL_DEVICE uint64_t scales() const { return (count + (1u << log_block) - 1) >> log_block; }
  PYCOLL_DEVICE float* scale(uint64_t i) const { return reinterpret_cast<float*>(data) + (i >> log_block); }
  PYCOLL_DEVICE uint64_t codes_word() const { return (scales() + 3) / 4 * 4; }  // the offset of the codes, in words
  PYCOLL_DEVICE std::byte* codes() const { return data + codes_word() * 4; }
};

// The codes of a thread's packs, each packed from the lowest bit, and their scales.
struct ScaledCodes {
  uint32_t codes[kRows];
  float scale[kRows];
};

// Loads the codes and scales of a thread's packs. Those beyond the end are undefined.
template <uint32_t width>
PYCOLL_DEVICE ScaledCodes load_codes(const Payload& payload, uint64_t first) {
  const std::byte* const codes = payload.codes() + first * width / 8;
  const float* const scale = payload.scale(first);
  const uint32_t in_block = uint32_t(first) & ((1u << payload.log_block) - 1);
  const uint32_t left = within_reach(first, payload.count);
  constexpr uint32_t row = kRow * width / 8;  // in bytes
  ScaledCodes all{};
  if (left == kReach) {
    PYCOLL_UNROLL
    for (uint32_t r = 0; r < kRows; ++r) {
      const std::byte* const at = codes + r * row;
      all.codes[r] = width == 8   ? *reinterpret_cast<const uint32_t*>(at)
                     : width == 4 ? *reinterpret_cast<const uint16_t*>(at)
                                  : uint32_t(*at) >> (first % 8);
      all.scale[r] = scale[(in_block + r * kRow) >> payload.log_block];
    }
  } else {
    PYCOLL_UNROLL
    for (uint32_t r = 0; r < kRows; ++r) {
      const uint32_t bits = r * kRow < left ? (left - r * kRow) * width : 0;
      PYCOLL_UNROLL
      for (uint32_t b = 0; b < (kPack * width + 7) / 8; ++b)
        if (b * 8 < bits) all.codes[r] |= uint32_t(codes[r * row + b]) << (8 * b);
      if (width == 1) all.codes[r] >>= first % 8;
      if (bits) all.scale[r] = scale[(in_block + r * kRow) >> payload.log_block];
    }
  }
  return all;
}

// Returns the value of element i.
template <Grid grid>
PYCOLL_DEVICE float decode_one(const Payload& payload, uint64_t i) {
  using Codes = CodesOf<grid>;
  const auto byte = uint32_t(payload.codes()[i * Codes::width / 8]);
  return Codes::value(byte, uint32_t(i % (8 / Codes::width))) * *payload.scale(i);
}

// Writes the lowest `bits` bits, whole bytes of them, of `word`.
PYCOLL_DEVICE void store_bits(std::byte* at, uint32_t word, uint64_t bits) {
  if (bits >= 32) {
    *reinterpret_cast<uint32_t*>(at) = word;
  } else if (bits == 16) {
    *reinterpret_cast<uint16_t*>(at) = uint16_t(word);
  } else {
    PYCOLL_UNROLL
    for (uint32_t b = 0; b < 4; ++b)
      if (b * 8 < bits) at[b] = std::byte(word >> (8 * b));
  }
}

// --- Writing. Each of these returns its contribution to the payload's checksum.

// Zeroes the padding between scales and codes.
template <class C>
PYCOLL_DEVICE uint32_t store_padding(C& on, const Payload& to) {
  const uint64_t at = to.scales() + on.thread();
  if (on.block() != 0 || at >= to.codes_word()) return 0;
  reinterpret_cast<uint32_t*>(to.data)[at] = 0;
  return mixed(0, at);
}

// Stores a block's scale, if element i is the block's first.
PYCOLL_DEVICE uint32_t store_scale(const Payload& to, uint64_t i, float scale) {
  if ((i & ((1u << to.log_block) - 1)) != 0 || i >= to.count) return 0;
  *to.scale(i) = scale;
  return mixed(as<uint32_t>(scale), i >> to.log_block);
}

// Stores the codes of this thread's packs, which are 0 beyond the end.
template <uint32_t width, class C>
PYCOLL_DEVICE uint32_t store_codes(C& on, const Payload& to, uint64_t first, const uint32_t (&codes)[kRows]) {
  constexpr uint32_t bits = kPack * width, row = kRow * width / 8;
  const uint32_t left = within_reach(first, to.count);
  std::byte* const at = to.codes() + first * width / 8;
  if (left == kReach) {
    PYCOLL_UNROLL
    for (uint32_t r = 0; r < kRows; ++r) store_bits(at + r * row, codes[r], bits);
  } else {
    PYCOLL_UNROLL
    for (uint32_t r = 0; r < kRows; ++r) {
      const uint32_t behind = r * kRow < left ? (left - r * kRow) * width : 0;
      store_bits(at + r * row, codes[r], behind < bits ? behind : bits);
    }
  }
  const uint64_t position = to.codes_word() + first * width / 32;
  uint32_t sum = 0;
  PYCOLL_UNROLL
  for (uint32_t r = 0; r < kRows; ++r) {
    uint32_t word = codes[r];
    if (width == 4) word |= on.shuffle(word, lane(on) ^ 1) << 16;  // Two lanes share a word, which the even one counts.
    const bool counts = r * kRow < left && (width == 8 || lane(on) % 2 == 0);
    sum += mixed(word, position + r * kRow * width / 32) & (counts ? ~0u : 0);
  }
  return sum;
}

}  // namespace
}  // namespace pycoll::kernels::device

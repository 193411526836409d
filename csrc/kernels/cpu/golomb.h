// Exponential Golomb codes of 32-bit numbers. With x = number + 2^order and n = floor(log2(x)), a code is n - order
// zeros, a one, and the low n bits of x. The order is below 32.
#pragma once
#include "kernels/cpu/vector.h"

namespace pycoll::kernels {
namespace {
namespace golomb {

// A table of powers of two. Without BMI2, x86 multiplies by an entry faster than it shifts by a variable.
struct Powers {
  uint64_t of_two[64];
  constexpr Powers() : of_two() {
    for (int i = 0; i < 64; ++i) of_two[i] = uint64_t{1} << i;
  }
};
inline constexpr Powers kPowers;

inline size_t floor_log2(uint64_t x) {
  return size_t(63 ^ __builtin_clzll(x));
}

struct Code {
  uint64_t word;
  size_t bits;
};

// Returns the code of a number. The code must fit in a word, so order 0 excludes the largest number.
inline Code encode(uint32_t number, size_t order) {
  const uint64_t x = number + kPowers.of_two[order];
  const size_t n = floor_log2(x);
  return {((x - kPowers.of_two[n]) * 2 + 1) * kPowers.of_two[n - order], 2 * n + 1 - order};
}

class Writer {
 public:
  static constexpr size_t kReach = 24;  // put() may write this many bytes from at() on.

  explicit Writer(std::byte* out) : at_(out) {}

  const std::byte* at() const { return at_; }
  const std::byte* end() const { return at_ + (filled_ > 0); }

  // Appends two codes, of which the first has at most 32 bits.
  [[gnu::always_inline]] void put(Code first, Code second) {
    if (first.bits + second.bits <= 56) [[likely]]
      return append(first.word | second.word * kPowers.of_two[first.bits], first.bits + second.bits);
    append(first.word, first.bits);
    append(second.word & 0xffff, 16);
    append(second.word >> 16, second.bits - 16);
  }

 private:
  [[gnu::always_inline]] void append(uint64_t word, size_t bits) {
    pending_ |= word * kPowers.of_two[filled_];
    filled_ += bits;
    store(at_, pending_);
    at_ += filled_ / 8;
    pending_ >>= filled_ & 56;
    filled_ %= 8;
  }

  std::byte* at_;
  uint64_t pending_ = 0;
  size_t filled_ = 0;
};

// A decoder that is safe on any input. Beyond its end it reads zeros, and bytes() then exceeds its size.
class Reader {
 public:
  Reader(const std::byte* in, size_t size) : in_(in), size_(size) {}

  size_t bytes() const { return (bit_ + 7) / 8; }

  [[gnu::always_inline]] uint32_t get(size_t order) {
    uint64_t word = peek(bit_);
    const size_t zeros = unsigned(__builtin_ctzll(word | uint64_t{1} << 32)), n = zeros + order;
    word >>= zeros + 1;
    if (n > 27) [[unlikely]]
      word = peek(bit_ + zeros + 1);
    bit_ += zeros + 1 + n;
    const uint64_t top = kPowers.of_two[n];
    return uint32_t((word & (top - 1)) + top - kPowers.of_two[order]);
  }

 private:
  // Returns at least 57 bits, from `bit` on.
  [[gnu::always_inline]] uint64_t peek(size_t bit) const {
    if (bit / 8 + 8 <= size_) [[likely]]
      return load<uint64_t>(in_ + bit / 8) >> bit % 8;
    uint64_t word = 0;
    for (size_t at = size_; at > bit / 8; --at) word = word << 8 | uint64_t(in_[at - 1]);
    return word >> bit % 8;
  }

  const std::byte* in_;
  size_t size_, bit_ = 0;
};

}  // namespace golomb
}  // namespace
}  // namespace pycoll::kernels

// Bit strings, lowest bit of a byte first, which are appended to in pieces and read at any offset. Their memory needs 8
// spare bytes at the end. reduce_body.h explains the anonymous namespace.
#pragma once
#include "kernels/cpu/vector.h"

namespace pycoll::kernels {
namespace {

template <class T>
const std::byte* bytes_at(const T* at) {
  return reinterpret_cast<const std::byte*>(at);
}
template <class T>
std::byte* bytes_at(T* at) {
  return reinterpret_cast<std::byte*>(at);
}

// Returns the 32 bits from bit `first` on.
inline uint32_t bits_at(const std::byte* string, size_t first) {
  return uint32_t(load<uint64_t>(string + first / 8) >> first % 8);
}

// Returns a mask of which of 32 signed 16-bit numbers exceed `bound`. at(i) is the vector that begins with number i.
template <class Isa>
inline uint32_t bits_above(auto at, int bound) {
  using Halves = Vector<int16_t, Isa::width>;
  const Halves bounds = splat<Halves>(int16_t(bound));
  uint32_t bits = 0;
  for (size_t i = 0; i < 32; i += Isa::width)
    bits |= Isa::signs_of_halves(Halves(at(i) > bounds), Halves(at(i + Isa::width / 2) > bounds)) << i;
  return bits;
}

// Appends to a bit string. The rest of its last byte is 0.
class BitWriter {
 public:
  BitWriter(std::byte* string, uint32_t length)
      : at_(string + length / 8), filled_(length % 8), pending_(filled_ ? uint64_t(*at_) : 0) {}

  // Appends `bits` bits. word_at(i) gives the 32 from bit i on, with zeros beyond the end.
  void append_words(uint32_t bits, auto word_at) {
    // These are copies, because the compiler must assume that a store of bytes changes the members.
    std::byte* const at = at_;
    const uint32_t filled = filled_;
    uint64_t pending = pending_;
    size_t i = 0;
    for (; i + 32 <= bits; i += 32, pending >>= 32)
      store(at + i / 8, uint32_t(pending |= uint64_t(word_at(i)) << filled));
    if (i < bits) pending |= uint64_t(word_at(i)) << filled;
    store(at + i / 8, pending);
    at_ = at + (filled + bits) / 8;
    pending_ = pending >> (filled + bits % 32) / 8 * 8;
    filled_ = (filled + bits) % 8;
  }
  // Appends the first `bits` bits of `from`, whose further bits are 0 up to a multiple of 32.
  void append(const std::byte* from, uint32_t bits) {
    append_words(bits, [from](size_t i) { return load<uint32_t>(from + i / 8); });
  }
  // Appends at most 32 bits.
  void append_word(uint32_t word, uint32_t bits) {
    pending_ |= uint64_t(word) << filled_;
    store(at_, pending_);
    filled_ += bits;
    at_ += filled_ / 8, pending_ >>= filled_ / 8 * 8, filled_ %= 8;
  }

 private:
  std::byte* at_;
  uint32_t filled_;   // the number of bits used in the byte at at_
  uint64_t pending_;  // the values of those bits
};

}  // namespace
}  // namespace pycoll::kernels

// The vector loops of lossless compression, for one instruction set.
#pragma once
#include <cstddef>
#include <cstdint>

namespace pycoll::kernels::lossless {

inline constexpr size_t kGroup = 64;      // This many bytes of a plane share a base, or are omitted if zero.
inline constexpr size_t kSampled = 32;    // the most groups that a histogram covers
inline constexpr size_t kSymbols = 16;    // One vector shuffle looks up a table of this size.
inline constexpr uint8_t kEscape = 15;    // The byte of this symbol is stored as it is.
inline constexpr size_t kQuotients = 7;   // With no more, eight unary codes fit into a word at any bit offset.
inline constexpr uint8_t kMostShift = 3;  // That many mantissa bits of float16 share the byte of its exponent.
inline constexpr uint8_t kHighNibble = kMostShift + 1;

// A Rice code of the symbols' ranks by frequency. It is sent as it lies in memory.
struct RiceCode {
  // How bytes become symbols. Up to kMostShift, a symbol is the byte without that many low bits, minus its group's
  // base. With kHighNibble, it is the high nibble of a byte whose low nibble is zero, as at the end of a short
  // mantissa.
  uint8_t model;
  uint8_t remainder_bits;
  uint8_t symbol_of_rank[kSymbols];
  uint16_t unary_bytes, escapes;
};

// The sections of a coded plane. `fixed` has each group's base, the bits that the model drops, and the remainders.
template <class Byte>
struct Sections {
  Byte *fixed, *unary, *escapes;
};

struct Table {
  // These convert between `groups` * kGroup elements of 2, 4 or 8 bytes and their byte planes. The top 16 bits of each
  // element are rotated left by one, so that the exponent begins its byte.
  void (*split)(const uint8_t* elements, size_t width, size_t groups, uint8_t* const* planes);
  void (*merge)(const uint8_t* const* planes, size_t width, size_t groups, uint8_t* elements);
  // Moves the nonzero groups to the front, marks them in the bitmap, and returns their number.
  size_t (*drop_zero_groups)(uint8_t* plane, size_t groups, uint8_t* bitmap);
  void (*histogram)(const uint8_t* plane, size_t groups, uint8_t model, uint32_t* counts);
  // Encodes a plane, and sets the code's two lengths. Each variable section needs the plane's size and a group more.
  void (*encode)(const uint8_t* plane, size_t groups, RiceCode& code, Sections<uint8_t> out);
  // Decodes a plane, which needs a group of spare room. Returns false if the sections do not fit the number of groups.
  bool (*decode)(Sections<const uint8_t> in, const RiceCode& code, size_t groups, uint8_t* plane);
};

const Table* portable_table();
const Table* avx2_table();  // It is null where it is not compiled in.
const Table& table();

}  // namespace pycoll::kernels::lossless

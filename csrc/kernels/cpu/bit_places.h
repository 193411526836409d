// Turns a bitmap into the list of the positions of its set bits. reduce_body.h explains the anonymous namespace.
#pragma once
#include "kernels/cpu/bit_string.h"

namespace pycoll::kernels {
namespace {

// A table of the positions and the number of the set bits of each byte.
struct OnesOfBytes {
  alignas(16) uint16_t place[256][8];
  uint8_t count[256];
  constexpr OnesOfBytes() : place(), count() {
    for (int byte = 0; byte < 256; ++byte)
      for (int bit = 0; bit < 8; ++bit)
        if (byte >> bit & 1) place[byte][count[byte]++] = uint16_t(bit);
  }
};
inline constexpr OnesOfBytes kOnesOfBytes;

// Calls visit(i, places[i]). Many virtual machines disable speculative store bypass, and then a load waits for the
// addresses of all earlier stores. So in this file, what decides an address is loaded well ahead of the stores.
[[gnu::always_inline]] inline void for_places(const uint16_t* places, size_t count, auto visit) {
  size_t i = 0;
  for (; i + 16 <= count; i += 16) {
    uint64_t fours[4];
#pragma GCC unroll 4
    for (size_t j = 0; j < 4; ++j) fours[j] = load<uint64_t>(bytes_at(places + i + 4 * j));
    asm volatile("" ::: "memory");
#pragma GCC unroll 16
    for (size_t j = 0; j < 16; ++j) visit(i + j, fours[j / 4] >> j % 4 * 16 & 0xffff);
  }
  for (; i < count; ++i) visit(i, places[i]);
}

// The next functions list the positions of the set bits in ascending order, and return their number. They may write up
// to 8 positions more, and call at_word() about once for each word.

// Lists the set bits of words that rarely have more than `usual`, which are written without a branch.
template <size_t usual>
size_t list_few_ones(const uint64_t* words, size_t count, uint16_t* places, auto at_word) {
  uint16_t* to = places;
  for (size_t w = 0; w < count; ++w) {
    at_word();
    uint64_t word = words[w];
    uint16_t* const end = to + __builtin_popcountll(word);
    do {
      for (size_t i = 0; i < usual; ++i, word &= word - 1)
        *to++ = uint16_t(64 * w + size_t(__builtin_ctzll(word | 1ull << 63)));
    } while (word);
    to = end;
  }
  return size_t(to - places);
}

using EightPlaces = Vector<uint16_t, 16>;

size_t list_many_ones(const uint64_t* words, size_t count, uint16_t* places, auto at_word,
                      EightPlaces first = EightPlaces{}) {
  size_t found = 0;
  uint64_t next = count ? words[0] : 0;
  for (size_t w = 0; w < count; ++w) {
    at_word();
    const uint64_t word = next;
    if (w + 1 < count) next = words[w + 1];
#pragma GCC unroll 8
    for (size_t i = 0; i < 8; ++i, first += 8) {
      const size_t byte = word >> 8 * i & 0xff;
      store(bytes_at(places + found), EightPlaces(load<EightPlaces>(bytes_at(kOnesOfBytes.place[byte])) + first));
#ifdef __POPCNT__
      found += size_t(__builtin_popcountll(byte));
#else
      found += kOnesOfBytes.count[byte];
#endif
    }
  }
  return found;
}

// Clears the four lowest ones of each lane. Returns a byte for each: its exponent as a float, which is 127 + its place.
template <class U>
U take_four_ones(U& bits) {
  U exponents{};
#pragma GCC unroll 4
  for (int i = 0; i < 4; ++i) {
    const U rest = bits & (bits - 1);
    const U one =
        as<U>(__builtin_convertvector(as<Vector<int32_t, sizeof(U)>>(U(bits ^ rest)), Vector<float, sizeof(U)>));
    exponents = exponents >> 8 | (one + one);
    bits = rest;
  }
  return exponents;
}

// Lists the set bits of at most 64 words that rarely have more than `usual`, 4 or 8, in 32 bits.
template <class Isa, size_t usual>
size_t list_some_ones(const uint64_t* words, size_t count, uint16_t* places, auto at_word) {
  using U = Vector<uint32_t, Isa::width>;
  constexpr size_t lanes = Isa::width / 4, step = Isa::width / 8;
  alignas(U) std::byte exponents[128 * usual + 16];
  uint64_t crowded = 0;
  for (size_t w = 0; w + step <= count; w += step) {
    U bits = load<U>(bytes_at(words + w));
    const U low = take_four_ones(bits);
    if constexpr (usual == 4) {
      store(exponents + 8 * w, low);
    } else {
      [&, high = take_four_ones(bits)]<size_t... i>(std::index_sequence<i...>) {
        store(exponents + 16 * w, __builtin_shufflevector(low, high, (i / 2 + i % 2 * lanes)...));
        store(exponents + 16 * w + sizeof(U), __builtin_shufflevector(low, high, ((lanes + i) / 2 + i % 2 * lanes)...));
      }(std::make_index_sequence<lanes>());
    }
    crowded |= uint64_t(Isa::signs(as<U>(bits != 0)) != 0) << w;
    for (size_t i = 0; i < step / 2; ++i) at_word();
  }
  size_t found = 0, w = 0;
  EightPlaces first{};
  for (; w + step <= count; w += step, first += uint16_t(64 * step)) {
    for (size_t i = 0; i < step / 2; ++i) at_word();
    if (crowded >> w & 1) {
      found += list_many_ones(words + w, step, places + found, [] {}, first);
      continue;
    }
    size_t ones[lanes];
#pragma GCC unroll 8
    for (size_t i = 0; i < lanes; ++i)
      ones[i] = size_t(__builtin_popcountll(load<uint32_t>(bytes_at(words + w) + 4 * i)));
#pragma GCC unroll 8
    for (size_t i = 0; i < lanes; found += ones[i++]) {
      const auto wide = Isa::load_pairs(exponents + (2 * w + i) * usual);
      const EightPlaces eight =
          __builtin_shufflevector(wide, wide, 0, 1, 2, 3, 4, 5, 6, 7) + first + uint16_t(32 * i - 127);
      memcpy(places + found, &eight, 2 * usual);
    }
  }
  return found + list_many_ones(words + w, count - w, places + found, [] {}, first);
}

// Lists the set bits of at most 64 words, by the method that is fastest for about `expected` of them.
template <class Isa>
size_t list_ones(const uint64_t* words, size_t count, size_t expected, uint16_t* places, auto at_word) {
  if (expected > 9 * count) return list_many_ones(words, count, places, at_word);
  if (expected > 2 * count) return list_some_ones<Isa, 8>(words, count, places, at_word);
  if (2 * expected > count) return list_some_ones<Isa, 4>(words, count, places, at_word);
  return list_few_ones<2>(words, count, places, at_word);
}

}  // namespace
}  // namespace pycoll::kernels

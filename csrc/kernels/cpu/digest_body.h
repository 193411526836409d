// The digest of delta.h, built like the long loop of XXH3. Each of 8 lanes adds up its words, and the products of their
// halves after an XOR with a key. The keys repeat after 1 KiB, so the lanes are scrambled then.
#pragma once
#include "core/prefetch.h"
#include "kernels/cpu/vector.h"

namespace pycoll::kernels {
namespace {
namespace delta {

inline constexpr size_t kLine = 64, kKeyBytes = 1024;

// The finalizer of SplitMix64.
constexpr uint64_t mix(uint64_t x) {
  x = (x ^ x >> 30) * 0xbf58476d1ce4e5b9u;
  x = (x ^ x >> 27) * 0x94d049bb133111ebu;
  return x ^ x >> 31;
}

struct Keys {
  alignas(kLine) uint64_t words[kKeyBytes / 8];
  constexpr Keys() : words() {
    for (size_t i = 0; i < kKeyBytes / 8; ++i) words[i] = mix((i + 1) * 0x9e3779b97f4a7c15u);
  }
};
inline constexpr Keys kKeys;

template <class Isa>
uint64_t digest(const std::byte* data, size_t bytes) {
  using Wide = Vector<uint64_t, Isa::width>;
  constexpr size_t vectors = kLine / Isa::width;
  const size_t ahead = prefetch_distance(bytes);
  Wide products[vectors] = {}, sums[vectors] = {};
  std::byte padded[kKeyBytes] = {};
  for (size_t begin = 0; begin < bytes; begin += kKeyBytes) {
    const std::byte* part = data + begin;
    if (bytes - begin < kKeyBytes) part = static_cast<std::byte*>(memcpy(padded, part, bytes - begin));
#pragma GCC unroll 2
    for (size_t line = 0; line < kKeyBytes; line += kLine) {
      __builtin_prefetch(data + begin + line + ahead);
      for (size_t v = 0, at = line; v < vectors; ++v, at += Isa::width) {
        const Wide word = load<Wide>(part + at);
        const Wide keyed = word ^ load<Wide>(reinterpret_cast<const std::byte*>(kKeys.words) + at);
        products[v] += Isa::multiply_low(keyed, Wide(keyed >> 32));
        sums[v] += word;
      }
    }
    for (Wide& product : products) product = (product ^ product >> 29) * 0x9e3779b1u;
  }
  uint64_t result = bytes;
  for (size_t v = 0; v < vectors; ++v)
    for (size_t lane = 0; lane < Isa::width / 8; ++lane) result = mix(mix(result + products[v][lane]) + sums[v][lane]);
  return result;
}

}  // namespace delta
}  // namespace
}  // namespace pycoll::kernels

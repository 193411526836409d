// The segments of delta.h over one instruction set, Isa. reduce_body.h explains the anonymous namespace.
#pragma once
#include "kernels/cpu/bit_places.h"
#include "kernels/cpu/delta_table.h"
#include "kernels/cpu/digest_body.h"
#include "kernels/cpu/golomb.h"

namespace pycoll::kernels {
namespace {
namespace delta {

inline constexpr size_t kCountBytes = 2, kHeaderBytes = 3;

// Returns a bit for each of 64 elements, which is set if they differ.
template <class Isa, class T>
uint64_t differing(const std::byte* a, const std::byte* b) {
  using V = Vector<std::conditional_t<sizeof(T) == 4, uint32_t, uint16_t>, Isa::width>;
  const auto equal = [&](size_t i) {
    if constexpr (sizeof(T) == 1)
      return as<V>(Isa::load_pairs(a + i) == Isa::load_pairs(b + i));
    else
      return as<V>(load<V>(a + i * sizeof(T)) == load<V>(b + i * sizeof(T)));
  };
  uint64_t same = 0;
  if constexpr (sizeof(T) == 4) {
    for (size_t i = 0; i < 64; i += Isa::width / 4) same |= uint64_t{Isa::signs(equal(i))} << i;
  } else {
    for (size_t i = 0; i < 64; i += Isa::width)
      same |= uint64_t{Isa::signs_of_halves(equal(i), equal(i + Isa::width / 2))} << i;
  }
  return ~same;
}

// Returns how many elements differ, and lists them. Writes up to 8 places more.
template <class Isa, class T>
size_t list_changes(const std::byte* base, const std::byte* next, size_t length, uint16_t* places) {
  const size_t words = length / 64, ahead = prefetch_distance(length * sizeof(T));
  uint64_t changed[kDeltaSegment / 64];
  size_t count = 0;
  for (size_t w = 0, at = 0; w < words; ++w, at += 64 * sizeof(T)) {
    for (size_t line = 0; line < sizeof(T); ++line) {
      __builtin_prefetch(base + at + line * kLine + ahead);
      __builtin_prefetch(next + at + line * kLine + ahead);
    }
    changed[w] = differing<Isa, T>(base + at, next + at);
    count += size_t(__builtin_popcountll(changed[w]));
  }
  if (count > words)
    list_many_ones(changed, words, places, [] {});
  else if (count)
    list_few_ones<2>(changed, words, places, [] {});
  for (size_t i = 64 * words; i < length; ++i)
    if (load<T>(base + i * sizeof(T)) != load<T>(next + i * sizeof(T))) places[count++] = uint16_t(i);
  return count;
}

// Returns the Golomb order for the gaps. The best is near the logarithm of the median gap.
inline size_t gap_order(size_t length, size_t count) {
  return golomb::floor_log2((length - count) * 3 / (4 * count) | 1);
}

// Maps the differences -1, 1, -2, 2, ... to 0, 1, 2, 3, ...
template <class T>
uint32_t zigzag(const std::byte* from, const std::byte* to) {
  const int32_t difference = std::make_signed_t<T>(load<T>(to) - load<T>(from));
  return (uint32_t(difference) << 1 ^ uint32_t(difference >> 31)) - 1;
}

inline uint32_t unzigzag(uint32_t code) {
  return (code + 1) >> 1 ^ -((code + 1) & 1);
}

[[gnu::noinline]] inline void xor_into(std::byte* __restrict to, const std::byte* __restrict from, size_t bytes) {
  for (size_t at = 0; at < bytes; ++at) to[at] = std::byte(uint8_t(to[at]) ^ uint8_t(from[at]));
}

template <class Isa, class T>
size_t encode(std::byte* base, const std::byte* next, size_t length, std::byte* patch, size_t room) {
  if (room < kHeaderBytes) return 0;
  uint16_t places[kDeltaSegment + 8];
  const size_t bytes = length * sizeof(T), count = list_changes<Isa, T>(base, next, length, places);
  if (count > length * 3 / 4) {  // Coding would take long and save little.
    if (room < kCountBytes + bytes) return 0;
    store(patch, uint16_t(length));
    memcpy(patch + kCountBytes, base, bytes);
    memcpy(base, next, bytes);
    xor_into(patch + kCountBytes, base, bytes);
    return kCountBytes + bytes;
  }
  store(patch, uint16_t(count));
  if (count == 0) return kCountBytes;

  size_t logarithms = 0, samples = 0;
  for (size_t i = 0; i < count; i += count / 16 + 1, ++samples)
    logarithms += golomb::floor_log2(zigzag<T>(base + places[i] * sizeof(T), next + places[i] * sizeof(T)) | 1);
  const size_t order = logarithms < samples ? 1 : logarithms / samples, gaps = gap_order(length, count);
  patch[kCountBytes] = std::byte(order);

  golomb::Writer writer(patch + kHeaderBytes);
  for (size_t i = 0, done = 0; i < count; ++i) {
    if (size_t(patch + room - writer.at()) < writer.kReach) return 0;
    const size_t place = places[i], at = place * sizeof(T);
    writer.put(golomb::encode(uint32_t(place - done), gaps), golomb::encode(zigzag<T>(base + at, next + at), order));
    store(base + at, load<T>(next + at));
    done = place + 1;
  }
  return size_t(writer.end() - patch);
}

template <class T>
size_t apply(std::byte* base, size_t length, const std::byte* patch, size_t available, int sign) {
  if (available < kCountBytes) return 0;
  const size_t bytes = length * sizeof(T), count = load<uint16_t>(patch);
  if (count == 0) return kCountBytes;
  if (count == length && available >= kCountBytes + bytes) {
    xor_into(base, patch + kCountBytes, bytes);
    return kCountBytes + bytes;
  }
  if (count >= length || available < kHeaderBytes || size_t(patch[kCountBytes]) > 31) return 0;
  const size_t order = size_t(patch[kCountBytes]), gaps = gap_order(length, count);

  // Scattered cache misses take longer than reading every line in order.
  for (size_t at = 0; at < bytes; at += kLine) __builtin_prefetch(base + at);
  golomb::Reader reader(patch + kHeaderBytes, available - kHeaderBytes);
  for (size_t i = 0, at = 0; i < count; ++i, at += sizeof(T)) {
    at += reader.get(gaps) * sizeof(T);
    if (at >= bytes) return 0;
    store(base + at, T(load<T>(base + at) + uint32_t(sign) * unzigzag(reader.get(order))));
  }
  return kHeaderBytes + reader.bytes() <= available ? kHeaderBytes + reader.bytes() : 0;
}

template <class Isa>
constexpr DeltaTable table_of() {
  return {{{encode<Isa, uint8_t>, apply<uint8_t>},
           {encode<Isa, uint16_t>, apply<uint16_t>},
           {encode<Isa, uint32_t>, apply<uint32_t>}},
          digest<Isa>};
}

}  // namespace delta
}  // namespace
}  // namespace pycoll::kernels

// The checksum of checksum.h on a device, and the header that it belongs to. Kernels that write a payload add up its
// words as they write them; only what several kernels have written is read again.
#pragma once
#include <cstddef>

#include "kernels/device/context.h"
#include "kernels/wire_header.h"

namespace pycoll::kernels::device {

PYCOLL_DEVICE uint32_t mixed(uint32_t word, uint64_t position) {
  uint32_t x = word + uint32_t(position) * 0x9e3779b1u;
  x = (x ^ (x >> 16)) * 0x85ebca6bu;
  x = (x ^ (x >> 13)) * 0xc2b2ae35u;
  return x ^ (x >> 16);
}

// Returns this thread's contribution to the checksum of `data`, which is aligned to a word.
template <class C>
PYCOLL_DEVICE uint32_t mixed_share(C& on, const std::byte* data, uint64_t bytes) {
  struct alignas(16) Words {
    uint32_t word[4];
  };
  const uint64_t stride = uint64_t(on.blocks()) * kThreads, self = uint64_t(on.block()) * kThreads + on.thread();
  const uint64_t packs = reinterpret_cast<uintptr_t>(data) % sizeof(Words) == 0 ? bytes / sizeof(Words) : 0;
  uint32_t sum = 0;
  for (uint64_t i = self; i < packs; i += stride) {
    const Words words = reinterpret_cast<const Words*>(data)[i];
    PYCOLL_UNROLL
    for (uint32_t w = 0; w < 4; ++w) sum += mixed(words.word[w], i * 4 + w);
  }
  const uint64_t words = bytes / 4;
  for (uint64_t i = packs * 4 + self; i < words; i += stride)
    sum += mixed(reinterpret_cast<const uint32_t*>(data)[i], i);
  if (self == 0 && bytes % 4) {
    uint32_t last = 0;
    for (uint64_t b = 0; b < bytes % 4; ++b) last |= uint32_t(data[words * 4 + b]) << (8 * b);
    sum += mixed(last, words);
  }
  return sum;
}

// Returns the sum over the block's threads, in its first thread.
template <class C>
PYCOLL_DEVICE uint32_t sum_of_block(C& on, uint32_t value) {
  WarpTotals& totals = on.template shared<WarpTotals>();
  value = on.sum(value);
  if (lane(on) == 0) totals.of[warp(on)] = value;
  on.sync();
  for (uint32_t w = 1; w < kWarps && on.thread() == 0; ++w) value += totals.of[w];
  return value;
}

// Writes `header` at `to`, with the payload's checksum. All threads call it at the end of a kernel with their
// contributions. The header's bytes are 0 before the kernel. Until the last block arrives, one 64-bit word among them
// holds the count of arrivals and, above it, their sum. One atomic updates both, so no fence is needed.
template <class C>
PYCOLL_DEVICE void write_header(C& on, uint32_t* to, const Header& header, uint32_t sum) {
  const uint32_t own = sum_of_block(on, sum);
  if (on.thread() != 0) return;
  auto* const state = reinterpret_cast<uint64_t*>(to + reinterpret_cast<uintptr_t>(to) / 4 % 2);
  const uint64_t before = on.add(state, uint64_t(own) << 32 | 1);
  if (uint32_t(before) != on.blocks() - 1) return;
  uint32_t check = uint32_t(before >> 32) + own + uint32_t(header.bytes()) + uint32_t(sizeof(Header));
  for (uint32_t w = 0; w < Header::kWords; ++w) {
    const uint32_t word = w + 1 < Header::kWords ? header.word[w] : 0;
    check += mixed(word, w);
    to[w] = word;
  }
  to[Header::kWords - 1] = check;
}

// The header of a wire whose payload one kernel writes.
struct HeaderSlot {
  uint32_t* at = nullptr;  // null if there is no header
  Header header{};

  template <class C>
  PYCOLL_DEVICE void seal(C& on, uint32_t sum) const {
    if (at) write_header(on, at, header, sum);
  }
};

// A header that the host knows.
struct HostHeader {
  Header header;
  PYCOLL_DEVICE Header operator()() const { return header; }
};

// Writes the header `says()` at `to`, in front of a payload that is already complete.
template <class Says>
struct Seal {
  uint32_t* to;
  Says says;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    const Header header = says();
    const auto* const payload = reinterpret_cast<const std::byte*>(to + Header::kWords);
    write_header(on, to, header, mixed_share(on, payload, header.bytes()));
  }
};

// Writes the header and checksum of a wire whose payload has at most `bytes` bytes.
template <class Machine, class Says>
void seal(Machine& machine, std::byte* wire, uint64_t bytes, const Says& says) {
  machine.zero(wire, sizeof(Header));
  const uint64_t blocks = bytes / (16 * kThreads) + 1, most = machine.fill();
  machine.run(blocks < most ? blocks : most, Seal<Says>{reinterpret_cast<uint32_t*>(wire), says});
}

}  // namespace pycoll::kernels::device

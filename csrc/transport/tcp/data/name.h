// The epoll key of a connection: its channel, and its indices among the incoming and outgoing streams.
#pragma once
#include <cstdint>

namespace pycoll::tcp {

struct Name {
  static constexpr uint64_t kNews = ~0ull;      // the key of the link's notifications
  static constexpr uint64_t kNode = kNews - 1;  // the key of the pipe by which neighbours wake this rank
  static constexpr uint64_t kNone = 0xffff;     // the index of an unused direction

  uint64_t channel, in, out;
  static Name of(uint64_t number) { return {number >> 32, number >> 16 & kNone, number & kNone}; }
  uint64_t number() const { return channel << 32 | in << 16 | out; }
};

}  // namespace pycoll::tcp

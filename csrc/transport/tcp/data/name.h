// What epoll calls a connection of a transport: by its channel, and its places among the streams that come and go.
#pragma once
#include <cstdint>

namespace pycoll::tcp {

struct Name {
  static constexpr uint64_t kNews = ~0ull;      // the number of the link's news
  static constexpr uint64_t kNode = kNews - 1;  // of the pipe by which neighbours wake this rank
  static constexpr uint64_t kNone = 0xffff;     // the place in a direction that is not used

  uint64_t channel, in, out;
  static Name of(uint64_t number) { return {number >> 32, number >> 16 & kNone, number & kNone}; }
  uint64_t number() const { return channel << 32 | in << 16 | out; }
};

}  // namespace pycoll::tcp

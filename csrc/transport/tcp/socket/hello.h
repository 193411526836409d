// The first bytes on every socket: they tell ranks of the job from strangers. See docs/internals/wire.md.
#pragma once
#include <cstddef>
#include <cstdint>

#include "core/hmac.h"
#include "transport/transport.h"

namespace pycoll::tcp {

// The group, traffic class and use of a data connection.
struct Description {
  // On all but the first kind, chunks come once and in the order of their messages.
  enum class Use : uint8_t {
    repeating,  // It may repeat chunks that another connection is slow to deliver.
    one_way,
    two_way  // The other end may send its own chunks back over it.
  };

  uint32_t inbox = 0;   // the group, as the receiver numbers it
  uint16_t stream = 0;  // the connection's number among those of a sender and a traffic class
  Traffic traffic = Traffic::collective;
  Use use = Use::repeating;

  bool is_valid() const { return use <= Use::two_way && int(traffic) < kTraffics; }
};
static_assert(sizeof(Description) == 8);

struct Hello {
  static constexpr uint32_t kMagic = 0x50434f54;  // "TOCP"
  static constexpr uint16_t kVersion = 7;
  enum class Purpose : uint8_t {
    connect,  // This socket is to carry the connection `number`.
    alive,    // a heartbeat datagram
    answer    // the answer to `connect`, with the same serial number
  };

  uint32_t magic = kMagic;
  uint16_t version = kVersion;
  Purpose purpose = Purpose::connect;
  uint8_t asks = 0;          // in a heartbeat: 1 for a ping, 0 for the reply
  uint64_t serial = 0;       // counts the sockets, or the heartbeats, from one rank to another
  int32_t from = 0, to = 0;  // ranks of the link
  uint32_t number = 0;       // as in ConnectionId; odd for data of the higher rank, even for those of the lower
  // In a ping: milliseconds since the first unanswered one. In a caller's hello: its source port. In the answer: 1 if
  // the callee has seen that port.
  uint32_t detail = 0;
  Description description{};
  Digest proof{};  // HMAC of all that stands before it, under the link's key

  ConstBytes signed_bytes() const { return {reinterpret_cast<const std::byte*>(this), offsetof(Hello, proof)}; }
  // Whether it is well formed, names another rank as its sender, and is meant for this one.
  bool is_for(int rank, int size) const {
    return magic == kMagic && version == kVersion && purpose <= Purpose::answer && description.is_valid() &&
           to == rank && from >= 0 && from < size && from != rank;
  }
};
static_assert(sizeof(Hello) == 72 && offsetof(Hello, proof) == 40);

}  // namespace pycoll::tcp

// The first bytes of every connection: they tell ranks of the job from strangers. See docs/wire.md.
#pragma once
#include <cstddef>
#include <cstdint>

#include "core/hmac.h"
#include "transport/transport.h"

namespace pycoll::tcp {

struct Hello {
  static constexpr uint32_t kMagic = 0x50434f54;  // "TOCP"
  static constexpr uint16_t kVersion = 3;
  enum class Purpose : uint8_t {
    notes,
    data,
    alive,  // a datagram, and all that there is to say
    answer  // to a hello for notes, whose serial number it has
  };
  // Of a connection for data. On all but the first kind, chunks come once and in the order of their messages.
  enum class Use : uint16_t {
    repeating,  // it may bring again what another one is slow to bring
    one_way,
    two_way,  // who is called may send its own chunks back over it
    added     // it carries nothing until who is called has answered with one byte
  };

  uint32_t magic = kMagic;
  uint16_t version = kVersion;
  Purpose purpose = Purpose::notes;
  Traffic traffic = Traffic::collective;  // of data
  uint64_t serial = 0;                    // counts the connections, or the heartbeats, from one rank to another
  int32_t from = 0, to = 0;               // ranks of the link
  uint32_t inbox = 0;                     // of data: the group, as the receiver numbers it
  uint16_t stream = 0;  // of data: the connection's number among those of a sender and a traffic class
  Use use = Use::repeating;
  Digest proof{};  // HMAC of all that stands before it, under the link's key

  ConstBytes signed_bytes() const { return {reinterpret_cast<const std::byte*>(this), offsetof(Hello, proof)}; }
  // Whether it is well formed, names another rank as its sender, and is meant for this one.
  bool is_for(int rank, int size) const {
    return magic == kMagic && version == kVersion && purpose <= Purpose::answer && use <= Use::added &&
           int(traffic) < kTraffics && to == rank && from >= 0 && from < size && from != rank;
  }
};
static_assert(sizeof(Hello) == 64 && offsetof(Hello, proof) == 32);

}  // namespace pycoll::tcp

// The first bytes of every connection: they tell ranks of the job from strangers. See docs/wire.md.
#pragma once
#include <array>
#include <cstdint>

#include "transport/transport.h"

namespace pycoll::tcp {

// Drawn by rank 0 for a job, and known to its ranks alone.
using Job = std::array<uint8_t, 16>;

struct Hello {
  static constexpr uint32_t kMagic = 0x50434f54;  // "TOCP"
  static constexpr uint16_t kVersion = 2;
  enum class Purpose : uint8_t { notes, data, alive };  // alive: a datagram, and all that there is to say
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
  Job job{};
  int32_t from = 0, to = 0;  // ranks of the link
  uint32_t inbox = 0;        // of data: the group, as the receiver numbers it
  uint16_t stream = 0;       // of data: the connection's number among those of a sender and a traffic class
  Use use = Use::repeating;

  // Whether it comes from a rank of the job, and is meant for this one.
  bool is_for(int rank, int size, const Job& job) const {
    uint8_t difference = 0;  // looked at to the end, so that the time taken tells nothing
    for (size_t i = 0; i < job.size(); ++i) difference |= uint8_t(this->job[i] ^ job[i]);
    return magic == kMagic && version == kVersion && difference == 0 && purpose <= Purpose::alive &&
           use <= Use::added && int(traffic) < kTraffics && to == rank && from >= 0 && from < size && from != rank;
  }
};
static_assert(sizeof(Hello) == 40);

}  // namespace pycoll::tcp

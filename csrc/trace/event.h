// The trace records of operations. pycoll/runtime/monitor/events.py has the same layouts. Ranks are world ranks.
#pragma once
#include <array>
#include <bit>

#include "core/signature.h"
#include "core/ticks.h"

namespace pycoll::trace {

// The phases of an operation. `arrival` lasts until all ranks have entered it, and `wait` is for their data after that.
// Time in no phase counts as the wire: copying and system calls.
enum class Phase : uint8_t { arrival, encode, wait, reduce, decode };
inline constexpr size_t kPhases = 5;

// How an operation ended. `refused` means that ranks disagreed or one had wrong arguments, and that they can continue.
enum class Outcome : uint8_t { under_way, done, refused, failed };

inline constexpr int32_t kNobody = -1;
using SignatureWords = std::array<uint64_t, 3>;

struct Event {
  Signature signature;
  // Its number from 1, among the communicator's collectives or among the messages from one rank to another.
  uint64_t sequence = 0;
  Ticks enqueued = 0, started = 0;
  Ticks blocked = 0;  // when the program began to wait for it, or 0
  Ticks ended = 0;
  std::array<Ticks, kPhases> phases{};
  uint64_t wire_bytes = 0;
  int32_t late = kNobody;     // the rank that arrived last
  int32_t awaited = kNobody;  // whose data were waited for the longest; the peer of a message
  uint32_t codec = 0;         // index in Trace::codecs()
  Algo algo = Algo::automatic;
  Outcome outcome = Outcome::under_way;
  uint16_t spare = 0;

  Ticks& operator[](Phase phase) { return phases[size_t(phase)]; }
  void convert(const TickScale& scale) {
    for (Ticks* at : {&enqueued, &started, &blocked, &ended}) *at = scale.moment(*at);
    for (Ticks& span : phases) span = scale.duration(span);
  }
};
static_assert(sizeof(Event) == 128);

// These pack two words of an Event: the one with `late` and `awaited`, and the one with `codec` and what follows.
static_assert(std::endian::native == std::endian::little);
constexpr uint64_t peers_word(int32_t late, int32_t awaited) {
  return uint32_t(late) | uint64_t(uint32_t(awaited)) << 32;
}
constexpr uint64_t last_word(uint32_t codec, Algo algo, Outcome outcome) {
  return codec | uint64_t(algo) << 32 | uint64_t(outcome) << 40;
}

// All messages of one collective that went to one peer, or came from it.
struct Transfer {
  uint64_t sequence = 0;  // the collective's number
  uint64_t bytes = 0;
  Ticks met = 0;    // when all ranks had arrived
  Ticks ended = 0;  // when the last message was posted, or had come
  Ticks wait = 0;
  int32_t peer = kNobody;
  uint32_t incoming = 0;

  void convert(const TickScale& scale) {
    met = scale.moment(met);
    ended = scale.moment(ended);
    wait = scale.duration(wait);
  }
};
static_assert(sizeof(Transfer) == 48);

}  // namespace pycoll::trace

// What is kept of an operation. pycoll/runtime/monitor/events.py has the same layouts. Ranks are numbers in the job.
#pragma once
#include <array>
#include <bit>

#include "core/signature.h"
#include "core/ticks.h"

namespace pycoll::trace {

// What is none of these is the wire: copying, and calls of the system. arrival: until all ranks have come to the
// operation. wait: for their data after that.
enum class Phase : uint8_t { arrival, encode, wait, reduce, decode };
inline constexpr size_t kPhases = 5;

// refused: ranks did not agree, or one had wrong arguments; they can go on.
enum class Outcome : uint8_t { under_way, done, refused, failed };

inline constexpr int32_t kNobody = -1;
using SignatureWords = std::array<uint64_t, 3>;

struct Event {
  Signature signature;
  // From 1: among the communicator's collectives, or among the messages from one rank to another.
  uint64_t sequence = 0;
  Ticks enqueued = 0, started = 0;
  Ticks blocked = 0;  // since when the program has waited for it; 0: it has not
  Ticks ended = 0;
  std::array<Ticks, kPhases> phases{};
  uint64_t wire_bytes = 0;
  int32_t late = kNobody;     // who was waited for to come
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

// The word of an Event that has `late` and `awaited`; the one that has `codec` and what follows.
static_assert(std::endian::native == std::endian::little);
constexpr uint64_t peers_word(int32_t late, int32_t awaited) {
  return uint32_t(late) | uint64_t(uint32_t(awaited)) << 32;
}
constexpr uint64_t last_word(uint32_t codec, Algo algo, Outcome outcome) {
  return codec | uint64_t(algo) << 32 | uint64_t(outcome) << 40;
}

// All messages of one collective that went to one peer, or came from it.
struct Transfer {
  uint64_t sequence = 0;  // of the collective
  uint64_t bytes = 0;
  Ticks met = 0;    // when all ranks had come to it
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

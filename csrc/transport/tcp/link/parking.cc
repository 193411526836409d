// Parking: a link that is short of descriptors closes the sockets of idle ranks. A connection outlives its sockets
// anyway, so its users notice nothing. See docs/internals/wire.md.
#include <sys/resource.h>

#include <algorithm>

#include "core/deadline.h"
#include "transport/tcp/link/connections.h"

namespace pycoll::tcp {
namespace {

constexpr double kShareOfDescriptors = 0.75;  // The rest is for the program, and for callers that come all at once.
constexpr size_t kParkedAtOnce = 16;          // ranks

}  // namespace

// The system gives out the lowest free number, so all below it are in use.
void Connections::note_descriptor(int fd) {
  rlimit limit{};
  is_short_ = getrlimit(RLIMIT_NOFILE, &limit) == 0 && fd > kShareOfDescriptors * double(limit.rlim_cur);
}

bool Connections::is_idle(int rank) {
  return std::ranges::all_of(keys_of(rank), [&](Key key) {
    return key.is_control() ? owner_.is_flushed(rank) : entries_.at(key).connection->unanswered() == 0;
  });
}

void Connections::park_some() {
  const double now = Deadline::now();
  if (now < next_parking_) return;
  next_parking_ = now + liveness::timers::kParking;
  size_t parked = 0;
  for (const int rank : reconnect_.parkable(now)) {
    if (!is_idle(rank)) continue;
    owner_.send(rank, {ControlMessage::Kind::park});
    notes(rank)->excuse_unanswered();
    park(rank);
    for (const Key key : keys_of(rank)) entries_.at(key).connection->give_up_socket();
    if (++parked == kParkedAtOnce) break;
  }
  is_short_ = false;
}

void Connections::park(int rank) {
  peers_[rank].parked_at = Deadline::now();
  for (const Key key : keys_of(rank)) {
    Entry& entry = entries_.at(key);
    entry.connection->park([key, releases = releases_] { releases->add(key); });
    decide(Reconnect::PhaseChanged{key, Reconnect::Phase::unused});
    releases_->add(key);  // It may have lost bytes with its socket already.
  }
}

void Connections::unpark(int rank) {
  if (!std::exchange(peers_[rank].parked_at, 0)) return;
  for (const Key key : keys_of(rank)) releases_->add(key);
}

}  // namespace pycoll::tcp

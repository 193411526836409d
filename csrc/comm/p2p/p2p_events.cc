// Records sends and receives in the trace. A sendrecv is one event of each kind.
#include <utility>

#include "comm/p2p/p2p.h"

namespace pycoll {

trace::Event PointToPoint::event_of(const Operation& operation, const Direction& d) const {
  const bool sending = &d == &operation.sending;
  const int peer = d.peer == kAnySource ? kAnySource : name(d.peer);
  return {.signature = {.kind = sending ? Kind::send : Kind::recv,
                        .dtype = d.buffer.dtype,
                        .root = peer,
                        .count = d.buffer.count,
                        .detail = d.tag},
          .sequence = d.sequence,
          .enqueued = operation.enqueued ? operation.enqueued : operation.started,
          .started = operation.started,
          .blocked = operation.blocked(),
          .wire_bytes = sending ? d.buffer.bytes() + sizeof d.header : 0,
          .awaited = peer,
          .algo = Algo::direct};
}

void PointToPoint::record(const Operation& operation, trace::Outcome outcome) {
  if (std::exchange(shown_, false)) trace_.show_message({});
  const Direction &sending = operation.sending, &receiving = operation.receiving;
  const bool receives = receiving.state != Direction::State::absent;
  if (sending.state != Direction::State::absent) {
    trace::Event event = event_of(operation, sending);
    event.outcome = sending.state == Direction::State::done ? trace::Outcome::done : outcome;
    event.ended = receives ? event.started : ticks();  // A sendrecv's time counts for its receive.
    if (receives) event.blocked = 0;
    trace_.add(event);
  }
  if (!receives) return;
  trace::Event event = event_of(operation, receiving);
  event.outcome = outcome;
  event.ended = ticks();
  // A receive that is posted ahead takes no time until its message arrives, or the program waits for it.
  const Ticks matched = receiving.matched ? receiving.matched : event.ended;
  event.started = event.blocked ? std::clamp(event.blocked, event.started, matched) : matched;
  event[trace::Phase::arrival] = matched - event.started;
  event.late = event.awaited;
  trace_.add(event);
}

void PointToPoint::show_awaited() {
  if (awaited_ && awaited_->is_open()) {
    trace::Event event = event_of(*awaited_, awaited_->receiving.is_open() ? awaited_->receiving : awaited_->sending);
    event.started = event.blocked;
    if (event.blocked) return shown_ = true, trace_.show_message(event);
  }
  if (std::exchange(shown_, false)) trace_.show_message({});
}

}  // namespace pycoll

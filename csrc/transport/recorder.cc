#include "transport/recorder.h"

#include <algorithm>

namespace pycoll {
namespace {

constexpr size_t kMostMirrored = 64;  // bytes

}  // namespace

Recorder::Recorder(std::vector<Event>& trace, int rank, int size)
    : Transport(rank, size), trace_(trace), peers_(rank, std::vector<Member>(size_t(size))) {}

Transport::Ticket Recorder::post_send(int peer, ConstBytes bytes, Traffic) {
  if (mirrors_ && bytes.size() <= kMostMirrored && bytes.size() != handshake_bytes_) {
    if (sent_.empty()) handshake_bytes_ = bytes.size();
    sent_[bytes.size()].assign(bytes.begin(), bytes.end());
  }
  trace_.push_back({Event::Kind::post_send, peer, bytes.size(), tickets_});
  return tickets_++;
}

Transport::Ticket Recorder::post_recv(int peer, Bytes bytes, Traffic) {
  if (mirrors_ && bytes.size() <= kMostMirrored) awaited_[tickets_] = bytes;
  trace_.push_back({Event::Kind::post_recv, peer, bytes.size(), tickets_});
  return tickets_++;
}

void Recorder::wait(Ticket ticket, Deadline) {
  trace_.push_back({Event::Kind::wait, 0, 0, ticket});
  const auto awaited = awaited_.extract(ticket);
  if (awaited) std::ranges::copy(sent_[awaited.mapped().size()], awaited.mapped().begin());
}

// Between two messages the order of tasks does not matter.
void Recorder::note(Task task, size_t count) {
  for (auto event = trace_.rbegin(); event != trace_.rend() && event->kind == Event::Kind::task; ++event)
    if (event->peer == int(task)) return void(event->bytes += count);
  trace_.push_back({Event::Kind::task, int(task), count, 0});
}

bool Recorder::test(Ticket ticket) {
  wait(ticket, Deadline::after(0));
  return true;
}

}  // namespace pycoll

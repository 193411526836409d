#include "trace/phases.h"

#include <utility>

namespace pycoll::trace {
namespace {

constexpr size_t kMostTransfers = 64;   // per collective; transfers with further peers are dropped
constexpr size_t kLeastTransfer = 256;  // bytes; shorter transfers are only the handshake

}  // namespace

constinit thread_local Phases* Phases::current = nullptr;

void Phases::begin(const Event& event) {
  event_ = event;
  counted_ = excluded_ = met_ = longest_ = wait_begin_ = wait_end_ = codec_time_ = 0;
  transfers_.clear();
  current = this;
}

const std::vector<Transfer>& Phases::end() {
  current = nullptr;
  if (wait_begin_ > wait_end_) end_wait(awaiting());  // The wait has raised.
  all_came();
  std::erase_if(transfers_, [](const Transfer& each) { return each.bytes < kLeastTransfer || !each.ended; });
  for (Transfer& each : transfers_) each.met = met_;
  return transfers_;
}

void Phases::exclude(Ticks span) {
  if (wait_begin_ > wait_end_) wait_begin_ += span;
  counted_ += span, excluded_ += span;
}

void Phases::all_came() {
  if (met_) return;
  met_ = wait_end_ ? wait_end_ : event_.started;
  event_[Phase::arrival] = std::exchange(event_[Phase::wait], 0);
  event_.late = std::exchange(event_.awaited, kNobody);
  longest_ = 0;
  for (Transfer& each : transfers_) each.wait = 0;
}

Transfer* Phases::transfer(int peer, bool incoming) {
  for (Transfer& each : transfers_)
    if (each.peer == peer && each.incoming == incoming) return &each;
  if (transfers_.size() == kMostTransfers) return nullptr;
  transfers_.push_back({.sequence = event_.sequence, .peer = peer, .incoming = incoming});
  return &transfers_.back();
}

void Phases::posted(int peer, bool incoming, size_t bytes) {
  Transfer* const entry = transfer(peer, incoming);
  if (!entry) return;
  entry->bytes += bytes;
  if (!incoming) entry->ended = ticks();
}

void Phases::begin_wait(int peer) {
  awaiting_.store(peer, std::memory_order_relaxed);
  if (wait_begin_ <= wait_end_) wait_begin_ = ticks();  // Otherwise a suspended wait is resumed.
}

void Phases::end_wait(int peer) {
  awaiting_.store(kNobody, std::memory_order_relaxed);
  wait_end_ = ticks();
  const Ticks span = wait_end_ - wait_begin_;
  add(Phase::wait, span);
  if (span <= longest_) return;
  longest_ = span;
  event_.awaited = peer;
}

void Phases::received(int peer) {
  Transfer* const entry = transfer(peer, true);
  if (!entry) return;
  entry->wait += wait_end_ - wait_begin_;
  entry->ended = wait_end_;
}

}  // namespace pycoll::trace

// The certificates of a secure link's ranks: pinning, renewal and expulsion.
#include <algorithm>
#include <cstring>

#include "transport/tcp/link/tcp_link.h"

namespace pycoll {
namespace {

constexpr size_t kMostMessageBytes = 64 << 20;

}  // namespace

std::vector<std::string> TcpLink::certificates() {
  const std::lock_guard lock(mutex_);
  std::vector<std::string> all;
  for (int rank = 0; rank < size(); ++rank) {
    const bool is_gone = health_of(rank).is_final() || (detector_.has_proof_of_end(rank) && !notes_.contains(rank));
    all.push_back(is_gone ? "" : authenticator_.certificate(rank));
  }
  return all;
}

uint64_t TcpLink::certificate_changes() {
  const std::lock_guard lock(mutex_);
  return authenticator_.certificate_changes();
}

void TcpLink::pin(const std::map<int, tcp::PeerCertificate>& announced) {
  const std::lock_guard lock(mutex_);
  authenticator_.require_pins();
  for (const auto& [rank, certificate] : announced) authenticator_.pin(rank, certificate);
}

void TcpLink::send_message(int rank, const std::string& message) {
  const std::lock_guard lock(mutex_);
  tcp::NoteStream& notes = notes_.at(rank);
  for (size_t at = 0; at < message.size(); at += sizeof(tcp::Word::value)) {
    tcp::Word word{tcp::Word::Kind::message, uint32_t(message.size() - at)};
    std::memcpy(&word.value, message.data() + at, std::min<size_t>(word.number, sizeof word.value));
    notes.queue(word);
  }
  notes.write();
}

void TcpLink::hear_message(int rank, const tcp::Word& word) {
  if (!is_secure()) return;
  std::string& message = partial_messages_[rank];
  if (message.size() < kMostMessageBytes)
    message.append(reinterpret_cast<const char*>(&word.value), std::min<size_t>(word.number, sizeof word.value));
  if (word.number > sizeof word.value) return;
  messages_.emplace_back(rank, std::move(message));
  partial_messages_.erase(rank);
}

std::vector<std::pair<int, std::string>> TcpLink::take_messages(double seconds) {
  std::unique_lock lock(mutex_);
  if (seconds > 0)
    changed_.wait_for(lock, std::chrono::duration<double>(seconds), [this] { return !messages_.empty(); });
  return std::exchange(messages_, {});
}

void TcpLink::expel(int rank) {
  PYCOLL_CHECK(rank >= 0 && rank < size() && rank != this->rank(), "expel: rank ", this->rank(), " got rank ", rank,
               ", wanted another of ", size());
  const std::lock_guard lock(mutex_);
  if (notes_.contains(rank)) send(rank, tcp::Word{tcp::Word::Kind::goodbye, 0, true});
  connections_.drop(rank);
  detect(Detector::Removed{rank, liveness::PeerState::dead});
}

void TcpLink::renew() {
  const std::lock_guard lock(mutex_);
  connections_.renew();
  for (const auto& [rank, notes] : notes_) connections_.unpark(rank);
}

std::vector<TcpLink::Refusal> TcpLink::take_refusals() {
  const std::lock_guard lock(mutex_);
  return std::exchange(refusals_, {});
}

}  // namespace pycoll

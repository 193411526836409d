#include "transport/tcp/link/certificates.h"

#include <algorithm>
#include <cstring>

#include "transport/tcp/link/tcp_link.h"

namespace pycoll::tcp {
namespace {

constexpr size_t kMostMessageBytes = 64 << 20;

}  // namespace

std::vector<std::string> RankCertificates::all() {
  const std::lock_guard lock(link_.mutex_);
  std::vector<std::string> all;
  for (int rank = 0; rank < link_.size(); ++rank) {
    const bool is_gone =
        link_.health_of(rank).is_final() || (link_.detector_.has_proof_of_end(rank) && !link_.notes_.contains(rank));
    all.push_back(is_gone ? "" : link_.authenticator_.certificate(rank));
  }
  return all;
}

uint64_t RankCertificates::changes() {
  const std::lock_guard lock(link_.mutex_);
  return link_.authenticator_.certificate_changes();
}

void RankCertificates::pin(const std::map<int, PeerCertificate>& announced) {
  const std::lock_guard lock(link_.mutex_);
  link_.authenticator_.require_pins();
  for (const auto& [rank, certificate] : announced) link_.authenticator_.pin(rank, certificate);
}

void RankCertificates::send_message(int rank, const std::string& message) {
  const std::lock_guard lock(link_.mutex_);
  NoteStream& notes = link_.notes_.at(rank);
  for (size_t at = 0; at < message.size(); at += sizeof(ControlMessage::value)) {
    ControlMessage word{ControlMessage::Kind::message, uint32_t(message.size() - at)};
    std::memcpy(&word.value, message.data() + at, std::min<size_t>(word.number, sizeof word.value));
    notes.queue(word);
  }
  notes.write();
}

void RankCertificates::receive(int rank, const ControlMessage& word) {
  if (!link_.is_secure()) return;
  std::string& message = partial_messages_[rank];
  if (message.size() < kMostMessageBytes)
    message.append(reinterpret_cast<const char*>(&word.value), std::min<size_t>(word.number, sizeof word.value));
  if (word.number > sizeof word.value) return;
  messages_.emplace_back(rank, std::move(message));
  partial_messages_.erase(rank);
}

std::vector<std::pair<int, std::string>> RankCertificates::take_messages(double seconds) {
  std::unique_lock lock(link_.mutex_);
  if (seconds > 0)
    link_.changed_.wait_for(lock, std::chrono::duration<double>(seconds), [this] { return !messages_.empty(); });
  return std::exchange(messages_, {});
}

void RankCertificates::expel(int rank) {
  PYCOLL_CHECK(rank >= 0 && rank < link_.size() && rank != link_.rank(), "expel: rank ", link_.rank(), " got rank ",
               rank, ", wanted another of ", link_.size());
  const std::lock_guard lock(link_.mutex_);
  if (link_.notes_.contains(rank)) link_.send(rank, ControlMessage{ControlMessage::Kind::goodbye, 0, true});
  link_.connections_.drop(rank);
  link_.detect(liveness::Detector::Removed{rank, liveness::PeerState::dead});
}

void RankCertificates::renew() {
  const std::lock_guard lock(link_.mutex_);
  link_.connections_.renew();
  for (const auto& [rank, notes] : link_.notes_) link_.connections_.unpark(rank);
}

}  // namespace pycoll::tcp

#include "transport/tcp/socket/tls.h"

#include <linux/sockios.h>
#include <sys/ioctl.h>
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>

#include "core/error.h"
#include "transport/tcp/socket/socket.h"

namespace pycoll::tcp {
namespace {

constexpr size_t kRecordBytes = 16 << 10;    // the most that TLS permits
constexpr size_t kBatchBytes = 128 << 10;    // bytes of records per system call, which stay in the cache
constexpr size_t kMostUnanswered = 4096;     // records that are remembered before the system is asked
constexpr uint64_t kRecordsOfKey = 1 << 22;  // RFC 8446, 5.5, allows AES-GCM 2^24.5

// OpenSSL's own numbers, from bio.h, sslerr.h and x509_vfy.h.
constexpr int kSourceAndSink = 0x0400, kFlush = 11, kRetryRead = 0x9;
constexpr unsigned long kReasonBits = 0xfff, kNoSignatureAlgorithm = 118, kNoSharedCipher = 193,
                        kNoPeerCertificate = 199, kWrongBinder = 253, kAlerts = 1000;
// Alerts are numbered in RFC 8446, 6. OpenSSL's versions differ in which of the last two a wrong key gets.
constexpr unsigned long kHandshakeFailure = kAlerts + 40, kIllegalParameter = kAlerts + 47,
                        kDecryptError = kAlerts + 51;

constexpr const char* kSameSetting = "; PYCOLL_SECURE must be the same on all ranks";

Tls::Failure failure_of_certificate(long result) {
  switch (result) {
    case 9: return {"expired", "its certificate is not valid yet"};
    case 10: return {"expired", "its certificate has expired"};
    case 23: return {"revoked", "its certificate is revoked"};
    case 2:
    case 7:
    case 18:
    case 19:
    case 20:
    case 21: return {"foreign", "its certificate is from another authority, or it has another PYCOLL_SECRET"};
    default:
      return {"foreign",
              concat("its certificate is not accepted: ", openssl::library().X509_verify_cert_error_string(result))};
  }
}

Tls::Failure failure_of_error(unsigned long reason) {
  switch (reason) {
    case kNoPeerCertificate: return {"no certificate", "it has shown no certificate"};
    case kAlerts + 42: return {"expired", "it refuses this process's certificate, as when that is not valid yet"};
    case kAlerts + 43: return {"foreign", "it refuses this process's certificate, whose key usage does not fit"};
    case kAlerts + 44: return {"revoked", "it refuses this process's certificate, which is revoked"};
    case kAlerts + 45: return {"expired", "it refuses this process's certificate, which has expired"};
    case kAlerts + 48: return {"foreign", "it trusts another authority, or it has another PYCOLL_SECRET"};
    default: return {"protocol", concat("TLS has failed: ", openssl::take_error())};
  }
}

// Cuts parts of memory into records. Short parts share one, so that a header and its message cost one encryption.
class RecordCutter {
 public:
  RecordCutter(std::span<const iovec> parts, size_t skip) : parts_(parts), at_(skip) { skip_finished(); }

  bool empty() const { return parts_.empty(); }
  // Returns the next record's plaintext, which is valid until the next call.
  ConstBytes next() {
    if (parts_.size() == 1 || parts_[0].iov_len - at_ >= kRecordBytes) return take(kRecordBytes);
    size_t bytes = 0;
    while (!empty() && bytes < kRecordBytes) {
      const ConstBytes piece = take(kRecordBytes - bytes);
      std::memcpy(joined_.data() + bytes, piece.data(), piece.size());
      bytes += piece.size();
    }
    return {joined_.data(), bytes};
  }

 private:
  ConstBytes take(size_t most) {
    const ConstBytes piece(static_cast<const std::byte*>(parts_[0].iov_base) + at_,
                           std::min(most, parts_[0].iov_len - at_));
    at_ += piece.size();
    skip_finished();
    return piece;
  }
  void skip_finished() {
    for (; !empty() && at_ >= parts_[0].iov_len; parts_ = parts_.subspan(1)) at_ -= parts_[0].iov_len;
  }

  std::span<const iovec> parts_;
  size_t at_;
  std::array<std::byte, kRecordBytes> joined_;
};

}  // namespace

// OpenSSL writes to memory, so that many records leave in one call of the system.
const openssl::BioMethod* Tls::bio_method() {
  static const openssl::BioMethod* const method = [] {
    const openssl::Library& ssl = openssl::library();
    openssl::BioMethod* const created = ssl.BIO_meth_new(kSourceAndSink, "pycoll");
    ssl.BIO_meth_set_write(created, [](openssl::Bio* bio, const char* from, int bytes) noexcept {
      std::vector<char>& out = static_cast<Tls*>(openssl::library().BIO_get_data(bio))->out_;
      out.insert(out.end(), from, from + bytes);
      return bytes;
    });
    ssl.BIO_meth_set_read(created, [](openssl::Bio* bio, char* to, int bytes) noexcept {
      const int got = static_cast<Tls*>(openssl::library().BIO_get_data(bio))->pull(to, bytes);
      if (got < 0) openssl::library().BIO_set_flags(bio, kRetryRead);
      return got;
    });
    ssl.BIO_meth_set_ctrl(created,
                          [](openssl::Bio*, int command, long, void*) noexcept { return long(command == kFlush); });
    return created;
  }();
  return method;
}

Tls::Tls(const TlsContext& context, Side side, int fd, std::string head)
    : ssl_(openssl::library()), fd_(fd), head_(std::move(head)), handshake_{context.shared_key(), {}, false} {
  const openssl::Use use;
  openssl::Bio* const bio = use && (session_ = context.new_session()) ? ssl_.BIO_new(bio_method()) : nullptr;
  if (!bio) {
    error_ = ENOMEM;
    return;
  }
  ssl_.BIO_set_data(bio, this);
  ssl_.BIO_set_init(bio, 1);
  ssl_.SSL_set_bio(session_, bio, bio);
  (side == Side::caller ? ssl_.SSL_set_connect_state : ssl_.SSL_set_accept_state)(session_);
}

Tls::~Tls() {
  if (const openssl::Use use; use) ssl_.SSL_free(session_);
}

// OpenSSL hears neither of the socket's end nor of its errors. What is missing then shows in the protocol above.
int Tls::pull(char* to, int bytes) {
  ssize_t got = -1;
  if (!head_.empty()) {
    got = ssize_t(head_.copy(to, size_t(bytes)));
    head_.erase(0, size_t(got));
  } else if (!dry_) {
    got = recv(fd_, to, size_t(bytes), MSG_DONTWAIT);
    if (got < 0 && errno != EAGAIN && errno != EINTR && !error_) error_ = errno;
    ended_ |= got == 0;
    dry_ = got < bytes;
  }
  if (got > 0 && !first_byte_) first_byte_ = *to;
  if (got > 0) incoming_.follow(std::as_bytes(std::span(to, size_t(got))));
  starved_ = got <= 0;
  return starved_ ? -1 : int(got);
}

bool Tls::shake_hands() {
  if (shaken_) return true;
  const openssl::Use use;
  if (!use) return false;
  raise_error();
  dry_ = starved_ = false;
  ssl_.ERR_clear_error();
  shaken_ = TlsContext::shake_hands(session_, handshake_) == 1;
  const bool failed = !shaken_ && !starved_;
  if (!flush() && !error_) error_ = ENOBUFS;  // It also sends the alert that says why it has failed.
  if (failed) fail();
  if (!shaken_ && ended_ && !error_) error_ = ECONNRESET;
  if (!shaken_) raise_error();
  return shaken_;
}

std::optional<size_t> Tls::write(std::span<const iovec> from) {
  const openssl::Use use;
  if (!use) return {};
  const uint64_t before = sent_;
  for (RecordCutter records(from, encrypted_ - sent_); !error_ && flush() && !records.empty();)
    while (!error_ && !records.empty() && out_.size() < kBatchBytes) encrypt(records.next());
  if (sent_ > before) return sent_ - before;
  raise_error();
  return unsent_.empty() ? std::optional<size_t>(0) : std::nullopt;
}

void Tls::encrypt(ConstBytes bytes) {
  size_t written = 0;
  if (++records_ % kRecordsOfKey == 0 && !ssl_.SSL_key_update(session_, 0)) return fail();
  if (!ssl_.SSL_write_ex(session_, bytes.data(), bytes.size(), &written)) return fail();
  unsent_.push_back({taken_ + out_.size() - flushed_, encrypted_ += written});
}

// Sends the pending records, and returns true if the kernel has accepted all.
bool Tls::flush() {
  if (out_.empty()) return true;
  const ssize_t written = send(fd_, out_.data() + flushed_, out_.size() - flushed_, MSG_DONTWAIT | MSG_NOSIGNAL);
  if (written < 0 && errno != EAGAIN && errno != EINTR) error_ = errno;
  if (written < 0) return false;
  taken_ += uint64_t(written);
  for (; !unsent_.empty() && unsent_.front().encrypted <= taken_; unsent_.pop_front()) {
    sent_ = unsent_.front().plain;
    unanswered_.push_back(unsent_.front());
  }
  if (unanswered_.size() > kMostUnanswered) unanswered();
  if ((flushed_ += size_t(written)) < out_.size()) return false;
  out_.clear();
  flushed_ = 0;
  return true;
}

// What has come before an error of the socket is still read.
std::optional<size_t> Tls::read(std::span<const iovec> to) {
  const openssl::Use use;
  if (!use) return {};
  dry_ = false;
  size_t got = 0;
  bool more = session_ && failure_.reason.empty();
  for (const iovec& part : to)
    for (size_t at = 0, count = 0; more && at < part.iov_len; at += count, got += count) {
      starved_ = false;
      if (!(more = ssl_.SSL_read_ex(session_, static_cast<char*>(part.iov_base) + at, part.iov_len - at, &count))) {
        if (!starved_) fail();
        break;
      }
      more = !dry_ || has_buffered();
    }
  if (got) return got;
  raise_error();
  return ended_ ? std::optional<size_t>(0) : std::nullopt;
}

bool Tls::has_buffered() const {
  return session_ && ssl_.SSL_has_pending(session_);
}

size_t Tls::unanswered() {
  int waiting = 0;
  if (ioctl(fd_, SIOCOUTQ, &waiting) != 0) waiting = 0;
  for (; !unanswered_.empty() && unanswered_.front().encrypted + uint64_t(waiting) <= taken_; unanswered_.pop_front())
    arrived_ = unanswered_.front().plain;
  return sent_ - arrived_;
}

Tls::Failure Tls::failure_of(unsigned long reason) const {
  constexpr char kAlertRecord = 21, kHandshakeRecord = 22;
  if (first_byte_ != kHandshakeRecord && first_byte_ != kAlertRecord)
    return {"clear", concat("it does not speak TLS", kSameSetting)};
  const long result = ssl_.SSL_get_verify_result(session_);
  if (handshake_.shared_key.empty()) {
    if (handshake_.is_key_offered || reason == kHandshakeFailure)
      return {"shared key", concat("it is not secure, and this process is", kSameSetting)};
    return result ? failure_of_certificate(result) : failure_of_error(reason);
  }
  if (result || reason == kNoSignatureAlgorithm || reason == kNoSharedCipher)
    return {"certificates", concat("it is secure, and this process is not", kSameSetting)};
  if (reason == kWrongBinder || (!shaken_ && (reason == kIllegalParameter || reason == kDecryptError)))
    return {"foreign", "it has another key"};
  return failure_of_error(reason);
}

// The shutdown makes the socket look ended to all who watch it, so that it is replaced.
void Tls::fail() {
  // Only a handshake clears the thread's error queue first. Later, older errors may be another library's.
  failure_ = failure_of((shaken_ ? ssl_.ERR_peek_last_error() : ssl_.ERR_peek_error()) & kReasonBits);
  ssl_.ERR_clear_error();
  error_ = EPROTO;
  shutdown(fd_, SHUT_RD);
}

void Tls::raise_error() const {
  if (error_) throw Socket::SocketError{error_};
}

}  // namespace pycoll::tcp

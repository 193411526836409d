// TLS 1.3 over a socket that never waits, for the core's connections and for Python's. It keeps what users of a plain
// socket rely on: what write() has counted is with the system, and a short write or read means that the system has no
// more room, or no more bytes. One thread at a time may use it.
#pragma once
#include <sys/uio.h>

#include <deque>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "core/bytes.h"
#include "transport/tcp/socket/tls_context.h"
#include "transport/tcp/socket/tls_records.h"

namespace pycoll::tcp {

class Tls {
 public:
  enum class Side { caller, callee };
  // Why TLS itself has failed. `reason` is "expired", "revoked", "foreign", "no certificate", "clear" or "protocol";
  // or what only the other end uses: "certificates" or "shared key".
  struct Failure {
    std::string reason, sentence;
  };

  // It does not own the descriptor. head: bytes that were read from it already.
  Tls(const TlsContext& context, Side side, int fd, std::string head = "");
  ~Tls();
  Tls(const Tls&) = delete;
  Tls& operator=(const Tls&) = delete;

  // These three raise Socket::Broken, with EPROTO where failure() says more.

  // Goes as far as it can; true once it has ended. A caller learns only by read() that its certificate was refused.
  bool shake_hands();
  // As Socket's. Bytes that were offered and not counted may be encrypted already, so the next call must offer them.
  std::optional<size_t> write(std::span<const iovec> from);
  std::optional<size_t> read(std::span<const iovec> to);

  // Whether read() may have something that the socket does not show.
  bool has_buffered() const;
  // After a short read(), this says how many bytes the socket has yet to bring.
  const IncomingRecords& incoming() const { return incoming_; }
  // Bytes written that are not in a record which has wholly arrived, as far as this side knows.
  size_t unanswered();
  const PeerCertificate& peer() const { return handshake_.peer; }
  const Failure& failure() const { return failure_; }
  // The descriptor is about to be closed.
  void detach() { fd_ = -1; }

 private:
  // Where a record ends: among the bytes that go to the system, and among those that were written.
  struct Record {
    uint64_t encrypted, plain;
  };

  static const openssl::BioMethod* bio_method();
  int pull(char* to, int bytes);
  void encrypt(ConstBytes bytes);
  bool flush();
  Failure failure_of(unsigned long reason) const;
  void fail();
  void raise_error() const;

  const openssl::Library& ssl_;
  openssl::Ssl* session_ = nullptr;
  int fd_;
  std::string head_;
  HandshakeState handshake_;
  Failure failure_;
  IncomingRecords incoming_;
  int error_ = 0;  // The system tells an error once, perhaps in a call that has moved bytes before.
  std::optional<char> first_byte_;
  bool shaken_ = false, ended_ = false;
  bool dry_ = false, starved_ = false;  // In this call the system has had nothing more; OpenSSL has been told so.
  std::vector<char> out_;               // records, of which the system has taken `flushed_` bytes
  size_t flushed_ = 0;
  std::deque<Record> unsent_, unanswered_;
  uint64_t taken_ = 0;  // encrypted bytes that the system has taken
  // Plain bytes that were encrypted, that the system has in whole records, and that have arrived in such.
  uint64_t encrypted_ = 0, sent_ = 0, arrived_ = 0;
  uint64_t records_ = 0;
};

}  // namespace pycoll::tcp

// TLS 1.3 over a nonblocking socket, for the core's connections and for Python's. It behaves like a plain socket: the
// bytes that write() counts are in the kernel, and a short write or read means that the kernel has no more room or
// data. One thread at a time may use it.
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

  // Starts a session on a descriptor that it does not own. `head` holds bytes that were already read from it.
  Tls(const TlsContext& context, Side side, int fd, std::string head = "");
  ~Tls();
  Tls(const Tls&) = delete;
  Tls& operator=(const Tls&) = delete;

  // These three raise Socket::SocketError, with EPROTO where failure() says more.

  // Advances the handshake, and returns true once it has ended. A caller learns only by read() that its certificate was
  // refused.
  bool shake_hands();
  // Writes or reads as Socket does. Bytes that were offered and not counted may be encrypted already, so the next call
  // must offer them.
  std::optional<size_t> write(std::span<const iovec> from);
  std::optional<size_t> read(std::span<const iovec> to);

  // Whether read() may have something that the socket does not show.
  bool has_buffered() const;
  // Returns the record parser, which after a short read() says how many bytes the socket has yet to bring.
  const IncomingRecords& incoming() const { return incoming_; }
  // Returns the written bytes that are not in a fully acknowledged record.
  size_t unanswered();
  const PeerCertificate& peer() const { return handshake_.peer; }
  const Failure& failure() const { return failure_; }
  // Forgets the descriptor, which is about to be closed.
  void detach() { fd_ = -1; }

 private:
  // The end offset of a record, in the ciphertext and in the plaintext.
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
  bool dry_ = false, starved_ = false;  // In this call the kernel has run out of data; OpenSSL has been told so.
  std::vector<char> out_;               // records, of which the system has taken `flushed_` bytes
  size_t flushed_ = 0;
  std::deque<Record> unsent_, unanswered_;
  uint64_t taken_ = 0;  // encrypted bytes that the system has taken
  // Counts of plaintext bytes: encrypted, handed to the kernel in whole records, and acknowledged in whole records.
  uint64_t encrypted_ = 0, sent_ = 0, arrived_ = 0;
  uint64_t records_ = 0;
};

}  // namespace pycoll::tcp

// What a process proves itself with in TLS 1.3, and whom it believes: certificates at both ends, or a pre-shared key.
#pragma once
#include <memory>
#include <mutex>
#include <string>
#include <vector>

#include "core/openssl.h"

namespace pycoll::tcp {

// All in DER. chain: a certificate, then intermediate CAs. authorities: the trust anchors, which need not be roots.
struct Certificates {
  std::vector<std::string> chain, authorities, revocations;
};

struct Credentials {
  Certificates certificates;
  std::string key;  // DER
};

// OpenSSL's X509_V_ERR number, which is 0 for a valid chain, and its text.
struct ChainError {
  int code;
  std::string text;
};

// Verifies as a handshake does. purpose: "ssl_client" or "ssl_server"; "" ignores purposes and dates, as is right for a
// signature made in the past. Raises as TlsContext does.
ChainError verify_chain(const Certificates& certificates, const std::string& purpose);

// Who is at the other end. It is only a claim until the handshake has ended well.
struct PeerCertificate {
  std::string certificate, subject;  // DER
};

// What OpenSSL's callbacks need and learn in one handshake.
struct HandshakeState {
  std::string shared_key;  // empty with certificates
  PeerCertificate peer;    // whether it is accepted or not
  bool is_key_offered = false;
};

class TlsContext {
 public:
  // These three raise InvalidArgument for what OpenSSL does not take, and TransportError if there is no OpenSSL.
  explicit TlsContext(const Credentials& credentials) { load(credentials); }
  // The key only authenticates. Each connection has an ephemeral key exchange, as with certificates.
  explicit TlsContext(std::string shared_key);
  // For later connections. Any thread may call it.
  void load(const Credentials& credentials);

  // Null if there is no memory.
  openssl::Ssl* new_session() const;
  const std::string& shared_key() const { return shared_key_; }
  // As SSL_do_handshake.
  static int shake_hands(openssl::Ssl* session, HandshakeState& state);

 private:
  const std::string shared_key_;
  mutable std::mutex mutex_;
  std::shared_ptr<openssl::Context> context_;
};

}  // namespace pycoll::tcp

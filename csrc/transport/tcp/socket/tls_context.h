// What a process proves itself with in TLS 1.3, and whom it believes. Both ends of a connection show a certificate.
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

class TlsContext {
 public:
  // Both raise InvalidArgument for what OpenSSL does not take, and TransportError if there is no OpenSSL.
  explicit TlsContext(const Credentials& credentials) { load(credentials); }
  // For later connections. Any thread may call it.
  void load(const Credentials& credentials);

  // Null if there is no memory.
  openssl::Ssl* new_session() const;
  // As SSL_do_handshake. `peer` takes the other end's certificate, whether that is accepted or not.
  static int shake_hands(openssl::Ssl* session, PeerCertificate& peer);

 private:
  mutable std::mutex mutex_;
  std::shared_ptr<openssl::Context> context_;
};

}  // namespace pycoll::tcp

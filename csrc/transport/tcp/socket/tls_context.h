// A process's TLS 1.3 credentials and trust anchors: certificates at both ends, or a pre-shared key.
#pragma once
#include <memory>
#include <mutex>
#include <string>
#include <vector>

#include "core/openssl.h"

namespace pycoll::tcp {

// Certificates in DER. `chain` is a certificate and then intermediate CAs. `authorities` are the trust anchors, which
// need not be roots.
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

// Verifies a chain as a handshake does. `purpose` is "ssl_client" or "ssl_server"; "" ignores purposes and dates, as is
// right for a signature made in the past. Raises as TlsContext does.
ChainError verify_chain(const Certificates& certificates, const std::string& purpose);

// The certificate of the other end. It is only a claim until the handshake has succeeded.
struct PeerCertificate {
  std::string certificate, subject;  // DER
};

// The inputs and results of OpenSSL's callbacks in one handshake.
struct HandshakeState {
  std::string shared_key;  // empty with certificates
  PeerCertificate peer;    // whether it is accepted or not
  bool is_key_offered = false;
};

class TlsContext {
 public:
  // Creates a context with certificates. The constructors and load() raise InvalidArgument for what OpenSSL rejects,
  // and TransportError if there is no OpenSSL.
  explicit TlsContext(const Credentials& credentials) { load(credentials); }
  // Creates a context with a pre-shared key, which only authenticates. Each connection has an ephemeral key exchange,
  // as with certificates.
  explicit TlsContext(std::string shared_key);
  // Replaces the credentials for later connections. Any thread may call it.
  void load(const Credentials& credentials);

  // Creates a session, or returns null if there is no memory.
  openssl::Ssl* new_session() const;
  const std::string& shared_key() const { return shared_key_; }
  // Calls SSL_do_handshake, with `state` available to the callbacks.
  static int shake_hands(openssl::Ssl* session, HandshakeState& state);

 private:
  const std::string shared_key_;
  mutable std::mutex mutex_;
  std::shared_ptr<openssl::Context> context_;
};

}  // namespace pycoll::tcp

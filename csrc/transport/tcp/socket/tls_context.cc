#include "transport/tcp/socket/tls_context.h"

#include "core/error.h"

namespace pycoll::tcp {
namespace {

// OpenSSL's own numbers, from ssl.h, tls1.h and x509_vfy.h.
constexpr int kSetMode = 33, kSetReadAhead = 41, kSetSessionCache = 44, kSetMostChainBytes = 51, kSetLeastVersion = 123;
constexpr long kTls13 = 0x0304, kSendNoChain = 0x8;
constexpr int kVerifyPeer = 0x1, kWantCertificate = 0x2;
constexpr int kListNotYetValid = 11, kListHasExpired = 12;
constexpr unsigned long kCheckRevocations = 0x4;

constexpr const char* kSuites = "TLS_AES_128_GCM_SHA256:TLS_AES_256_GCM_SHA384:TLS_CHACHA20_POLY1305_SHA256";
constexpr long kChainBytes = 16 << 10;        // that a caller may send as its certificates
constexpr size_t kReadAheadBytes = 96 << 10;  // One call of the system then brings several records.

thread_local PeerCertificate* shaking = nullptr;

template <class T>
std::string der_of(const T* object, int (*encode)(const T*, openssl::Octet**)) {
  std::string der(size_t(std::max(encode(object, nullptr), 0)), 0);
  auto* to = reinterpret_cast<openssl::Octet*>(der.data());
  encode(object, &to);
  return der;
}

// OpenSSL's verdict stands, but a revocation list counts whatever its dates are: else a job would end with it.
int note_certificate(int accepted, openssl::Verification* verification) noexcept {
  const openssl::Library& ssl = openssl::library();
  const openssl::Certificate* const certificate = ssl.X509_STORE_CTX_get0_cert(verification);
  if (shaking && certificate && shaking->certificate.empty())
    *shaking = {der_of(certificate, ssl.i2d_X509), der_of(ssl.X509_get_subject_name(certificate), ssl.i2d_X509_NAME)};
  const int error = ssl.X509_STORE_CTX_get_error(verification);
  if (accepted || (error != kListNotYetValid && error != kListHasExpired)) return accepted;
  ssl.X509_STORE_CTX_set_error(verification, 0);
  return 1;
}

template <class T>
std::unique_ptr<T, void (*)(T*)> parse_der(const std::string& der, T* (*decode)(T**, const openssl::Octet**, long),
                                           void (*release)(T*)) {
  const auto* from = reinterpret_cast<const openssl::Octet*>(der.data());
  return {decode(nullptr, &from, long(der.size())), release};
}

void want_taken(bool taken, const char* what) {
  PYCOLL_CHECK(taken, "secure: OpenSSL does not take ", what, ": ", openssl::take_error());
}

void trust(openssl::Context* context, const Credentials& credentials) {
  const openssl::Library& ssl = openssl::library();
  openssl::Store* const store = ssl.SSL_CTX_get_cert_store(context);
  const auto authority = parse_der(credentials.authority, ssl.d2i_X509, ssl.X509_free);
  want_taken(authority && ssl.X509_STORE_add_cert(store, authority.get()), "the authority's certificate");
  if (!credentials.revocations.empty()) {
    const auto list = parse_der(credentials.revocations, ssl.d2i_X509_CRL, ssl.X509_CRL_free);
    want_taken(list && ssl.X509_STORE_add_crl(store, list.get()) && ssl.X509_STORE_set_flags(store, kCheckRevocations),
               "the revocation list");
  }
  ssl.SSL_CTX_set_verify(context, kVerifyPeer | kWantCertificate, note_certificate);
  ssl.SSL_CTX_ctrl(context, kSetMostChainBytes, kChainBytes, nullptr);
}

}  // namespace

// Sessions are never resumed, so every connection is checked against the revocations of its moment.
void TlsContext::load(const Credentials& credentials) {
  const openssl::Library& ssl = openssl::library();
  const openssl::Use use;
  if (!use) return;
  ssl.ERR_clear_error();
  const std::shared_ptr<openssl::Context> made(ssl.SSL_CTX_new(ssl.TLS_method()), [](openssl::Context* last) {
    if (const openssl::Use freeing; freeing) openssl::library().SSL_CTX_free(last);
  });
  openssl::Context* const context = made.get();
  want_taken(context && ssl.SSL_CTX_ctrl(context, kSetLeastVersion, kTls13, nullptr) &&
                 ssl.SSL_CTX_set_ciphersuites(context, kSuites) && ssl.SSL_CTX_set_num_tickets(context, 0),
             "TLS 1.3");
  ssl.SSL_CTX_ctrl(context, kSetSessionCache, 0, nullptr);
  ssl.SSL_CTX_ctrl(context, kSetMode, kSendNoChain, nullptr);
  ssl.SSL_CTX_ctrl(context, kSetReadAhead, 1, nullptr);
  ssl.SSL_CTX_set_default_read_buffer_len(context, kReadAheadBytes);
  const auto certificate = parse_der(credentials.certificate, ssl.d2i_X509, ssl.X509_free);
  want_taken(certificate && ssl.SSL_CTX_use_certificate(context, certificate.get()), "the certificate");
  const auto key = parse_der(credentials.key, ssl.d2i_AutoPrivateKey, ssl.EVP_PKEY_free);
  want_taken(key && ssl.SSL_CTX_use_PrivateKey(context, key.get()) && ssl.SSL_CTX_check_private_key(context),
             "the private key");
  trust(context, credentials);
  ssl.ERR_clear_error();  // Python's ssl shares this thread's errors.
  const std::lock_guard lock(mutex_);
  context_ = made;
}

openssl::Ssl* TlsContext::new_session() const {
  const std::lock_guard lock(mutex_);
  return openssl::library().SSL_new(context_.get());
}

int TlsContext::shake_hands(openssl::Ssl* session, PeerCertificate& peer) {
  shaking = &peer;
  const int result = openssl::library().SSL_do_handshake(session);
  shaking = nullptr;
  return result;
}

}  // namespace pycoll::tcp

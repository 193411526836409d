#include "transport/tcp/socket/tls_context.h"

#include <cstring>

#include "core/error.h"

namespace pycoll::tcp {
namespace {

// OpenSSL's own numbers, from ssl.h, tls1.h and x509_vfy.h.
constexpr int kSetMode = 33, kSetReadAhead = 41, kSetSessionCache = 44, kSetMostChainBytes = 51, kSetLeastVersion = 123;
constexpr long kTls13 = 0x0304, kNoAutoChain = 0x8;
constexpr int kVerifyPeer = 0x1, kWantCertificate = 0x2;
constexpr int kAddChainCertificate = 89;
constexpr int kNoList = 3, kListSignatureFails = 8, kListNotYetValid = 11, kListHasExpired = 12, kNoListIssuer = 33,
              kMayNotSignLists = 35, kListHasOtherScope = 44;
constexpr unsigned long kCheckRevocations = 0x4, kOfWholeChain = 0x8, kPartialChain = 0x80000, kIgnoreDates = 0x200000;

constexpr const char* kSuites = "TLS_AES_128_GCM_SHA256:TLS_AES_256_GCM_SHA384:TLS_CHACHA20_POLY1305_SHA256";
constexpr long kChainBytes = 16 << 10;        // the longest certificate chain that a caller may send
constexpr size_t kReadAheadBytes = 96 << 10;  // One call of the system then brings several records.

constexpr char kKeyIdentity[] = "pycoll";
constexpr size_t kKeyBytes = 32;

thread_local HandshakeState* shaking = nullptr;

template <class T>
std::string der_of(const T* object, int (*encode)(const T*, openssl::Octet**)) {
  std::string der(size_t(std::max(encode(object, nullptr), 0)), 0);
  auto* to = reinterpret_cast<openssl::Octet*>(der.data());
  encode(object, &to);
  return der;
}

// Whether a verification error is ignored. A CA need not have a revocation list, and a list counts whatever its dates
// are, or its expiry would end a job.
bool is_tolerated(const openssl::Verification* verification) {
  const openssl::Library& ssl = openssl::library();
  switch (ssl.X509_STORE_CTX_get_error(verification)) {
    case kNoList:
    case kListHasOtherScope:
    case kListNotYetValid:
    case kListHasExpired: return true;
    // If the trust anchor is not a root, OpenSSL tries the anchor's own key on the list of the CA above it.
    case kListSignatureFails:
    case kNoListIssuer:
    case kMayNotSignLists:
      return ssl.X509_STORE_CTX_get_error_depth(verification) + 1 ==
             ssl.OPENSSL_sk_num(ssl.X509_STORE_CTX_get0_chain(verification));
    default: return false;
  }
}

int note_certificate(int accepted, openssl::Verification* verification) noexcept {
  const openssl::Library& ssl = openssl::library();
  const openssl::Certificate* const certificate = ssl.X509_STORE_CTX_get0_cert(verification);
  if (shaking && certificate && shaking->peer.certificate.empty())
    shaking->peer = {der_of(certificate, ssl.i2d_X509),
                     der_of(ssl.X509_get_subject_name(certificate), ssl.i2d_X509_NAME)};
  if (accepted || !is_tolerated(verification)) return accepted;
  ssl.X509_STORE_CTX_set_error(verification, 0);
  return 1;
}

// The client's and the server's pre-shared key callbacks. Both return the key's length, or 0 for none.
unsigned offer_key(openssl::Ssl*, const char*, char* identity, unsigned identity_room, openssl::Octet* key,
                   unsigned room) noexcept {
  if (!shaking || identity_room < sizeof kKeyIdentity) return 0;
  std::memcpy(identity, kKeyIdentity, sizeof kKeyIdentity);
  return unsigned(shaking->shared_key.copy(reinterpret_cast<char*>(key), room));
}

unsigned find_key(openssl::Ssl* session, const char* identity, openssl::Octet* key, unsigned room) noexcept {
  if (!shaking || !identity || std::strcmp(identity, kKeyIdentity) != 0) return 0;
  shaking->is_key_offered = true;
  // OpenSSL takes the key for a session to resume, for which a callee that verifies its peers needs a name.
  openssl::library().SSL_set_session_id_context(session, reinterpret_cast<const openssl::Octet*>(identity),
                                                sizeof kKeyIdentity);
  return unsigned(shaking->shared_key.copy(reinterpret_cast<char*>(key), room));
}

template <class T>
using Owned = std::unique_ptr<T, void (*)(T*)>;

template <class T>
Owned<T> parse_der(const std::string& der, T* (*decode)(T**, const openssl::Octet**, long), void (*release)(T*)) {
  const auto* from = reinterpret_cast<const openssl::Octet*>(der.data());
  return {decode(nullptr, &from, long(der.size())), release};
}

void want_taken(bool taken, const char* what) {
  PYCOLL_CHECK(taken, "secure: OpenSSL does not take ", what, ": ", openssl::take_error());
}

std::vector<Owned<openssl::Certificate>> parse_certificates(const std::vector<std::string>& ders) {
  const openssl::Library& ssl = openssl::library();
  std::vector<Owned<openssl::Certificate>> parsed;
  for (const std::string& der : ders)
    want_taken(bool(parsed.emplace_back(parse_der(der, ssl.d2i_X509, ssl.X509_free))), "a certificate");
  return parsed;
}

void trust(openssl::Store* store, const Certificates& certificates) {
  const openssl::Library& ssl = openssl::library();
  ssl.X509_STORE_set_flags(store, kPartialChain);
  for (const auto& authority : parse_certificates(certificates.authorities))
    want_taken(ssl.X509_STORE_add_cert(store, authority.get()), "a CA's certificate");
  for (const std::string& der : certificates.revocations) {
    const auto list = parse_der(der, ssl.d2i_X509_CRL, ssl.X509_CRL_free);
    want_taken(list && ssl.X509_STORE_add_crl(store, list.get()) &&
                   ssl.X509_STORE_set_flags(store, kCheckRevocations | kOfWholeChain),
               "the revocation list");
  }
}

// Creates a context that trusts no certificate yet. Sessions are never resumed, so every connection is checked against
// the revocations of its moment.
std::shared_ptr<openssl::Context> new_context() {
  const openssl::Library& ssl = openssl::library();
  ssl.ERR_clear_error();
  const std::shared_ptr<openssl::Context> created(ssl.SSL_CTX_new(ssl.TLS_method()), [](openssl::Context* last) {
    if (const openssl::Use freeing; freeing) openssl::library().SSL_CTX_free(last);
  });
  openssl::Context* const context = created.get();
  want_taken(context && ssl.SSL_CTX_ctrl(context, kSetLeastVersion, kTls13, nullptr) &&
                 ssl.SSL_CTX_set_ciphersuites(context, kSuites) && ssl.SSL_CTX_set_num_tickets(context, 0),
             "TLS 1.3");
  ssl.SSL_CTX_ctrl(context, kSetSessionCache, 0, nullptr);
  ssl.SSL_CTX_ctrl(context, kSetMode, kNoAutoChain, nullptr);
  ssl.SSL_CTX_ctrl(context, kSetReadAhead, 1, nullptr);
  ssl.SSL_CTX_set_default_read_buffer_len(context, kReadAheadBytes);
  ssl.SSL_CTX_set_verify(context, kVerifyPeer | kWantCertificate, note_certificate);
  ssl.SSL_CTX_ctrl(context, kSetMostChainBytes, kChainBytes, nullptr);
  ssl.SSL_CTX_set_psk_server_callback(context, find_key);
  return created;
}

}  // namespace

ChainError verify_chain(const Certificates& certificates, const std::string& purpose) {
  const openssl::Library& ssl = openssl::library();
  const openssl::Use use;
  PYCOLL_CHECK(bool(use), "secure: a certificate cannot be verified while the process exits");
  const auto chain = parse_certificates(certificates.chain);
  const Owned<openssl::Store> store(ssl.X509_STORE_new(), ssl.X509_STORE_free);
  const Owned<openssl::Stack> untrusted(ssl.OPENSSL_sk_new_null(), ssl.OPENSSL_sk_free);
  const Owned<openssl::Verification> verification(ssl.X509_STORE_CTX_new(), ssl.X509_STORE_CTX_free);
  want_taken(store && untrusted && verification && !chain.empty(), "the chain");
  trust(store.get(), certificates);
  if (purpose.empty()) ssl.X509_STORE_set_flags(store.get(), kIgnoreDates);
  for (const auto& each : chain) want_taken(ssl.OPENSSL_sk_push(untrusted.get(), each.get()) > 0, "the chain");
  want_taken(ssl.X509_STORE_CTX_init(verification.get(), store.get(), chain[0].get(), untrusted.get()), "the chain");
  want_taken(purpose.empty() || ssl.X509_STORE_CTX_set_default(verification.get(), purpose.c_str()), "the purpose");
  ssl.X509_STORE_CTX_set_verify_cb(verification.get(), note_certificate);
  const bool is_valid = ssl.X509_verify_cert(verification.get()) == 1;
  const int code = is_valid ? 0 : std::max(ssl.X509_STORE_CTX_get_error(verification.get()), 1);
  ssl.ERR_clear_error();
  return {code, ssl.X509_verify_cert_error_string(code)};
}

TlsContext::TlsContext(std::string shared_key) : shared_key_(std::move(shared_key)) {
  PYCOLL_CHECK(shared_key_.size() == kKeyBytes, "secure: got a key of ", shared_key_.size(), " bytes, wanted ",
               kKeyBytes);
  const openssl::Library& ssl = openssl::library();
  const openssl::Use use;
  if (!use) return;
  context_ = new_context();
  ssl.SSL_CTX_set_psk_client_callback(context_.get(), offer_key);
  ssl.ERR_clear_error();
}

void TlsContext::load(const Credentials& credentials) {
  const openssl::Library& ssl = openssl::library();
  const openssl::Use use;
  if (!use) return;
  const std::shared_ptr<openssl::Context> created = new_context();
  openssl::Context* const context = created.get();
  const auto chain = parse_certificates(credentials.certificates.chain);
  want_taken(!chain.empty() && ssl.SSL_CTX_use_certificate(context, chain[0].get()), "the certificate");
  for (size_t i = 1; i < chain.size(); ++i)
    want_taken(ssl.SSL_CTX_ctrl(context, kAddChainCertificate, 1, chain[i].get()), "an intermediate CA's certificate");
  const auto key = parse_der(credentials.key, ssl.d2i_AutoPrivateKey, ssl.EVP_PKEY_free);
  want_taken(key && ssl.SSL_CTX_use_PrivateKey(context, key.get()) && ssl.SSL_CTX_check_private_key(context),
             "the private key");
  trust(ssl.SSL_CTX_get_cert_store(context), credentials.certificates);
  ssl.ERR_clear_error();  // Python's ssl shares this thread's errors.
  const std::lock_guard lock(mutex_);
  context_ = created;
}

openssl::Ssl* TlsContext::new_session() const {
  const std::lock_guard lock(mutex_);
  return openssl::library().SSL_new(context_.get());
}

int TlsContext::shake_hands(openssl::Ssl* session, HandshakeState& state) {
  shaking = &state;
  const int result = openssl::library().SSL_do_handshake(session);
  shaking = nullptr;
  return result;
}

}  // namespace pycoll::tcp

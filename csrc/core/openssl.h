// The machine's OpenSSL, 1.1.1 or newer, loaded when it is first needed. pycoll thus builds without its headers, and
// gets its fixes with the system's. Only functions are declared here whose ABI all those versions share.
#pragma once
#include <cstddef>
#include <cstdint>
#include <string>

namespace pycoll::openssl {

struct Ssl;
struct Context;
struct Method;
struct Bio;
struct BioMethod;
struct Certificate;
struct Name;
struct PrivateKey;
struct RevocationList;
struct Stack;
struct Store;
struct Verification;
struct Hash;
struct Cipher;
struct CipherContext;
using Octet = unsigned char;
using OfferKey = unsigned (*)(Ssl*, const char*, char*, unsigned, Octet*, unsigned);
using FindKey = unsigned (*)(Ssl*, const char*, Octet*, unsigned);

// X(result, name, parameters)
#define PYCOLL_OPENSSL_FUNCTIONS(X)                                                                  \
  X(int, OPENSSL_init_ssl, (uint64_t, const void*))                                                  \
  X(const char*, OpenSSL_version, (int))                                                             \
  X(unsigned long, ERR_peek_error, ())                                                               \
  X(unsigned long, ERR_peek_last_error, ())                                                          \
  X(void, ERR_clear_error, ())                                                                       \
  X(const char*, ERR_reason_error_string, (unsigned long))                                           \
  X(int, RAND_bytes, (Octet*, int))                                                                  \
  X(const Hash*, EVP_sha256, ())                                                                     \
  X(Octet*, HMAC, (const Hash*, const void*, int, const Octet*, size_t, Octet*, unsigned*))          \
  X(int, CRYPTO_memcmp, (const void*, const void*, size_t))                                          \
  X(const Cipher*, EVP_aes_256_gcm, ())                                                              \
  X(CipherContext*, EVP_CIPHER_CTX_new, ())                                                          \
  X(void, EVP_CIPHER_CTX_free, (CipherContext*))                                                     \
  X(int, EVP_CIPHER_CTX_ctrl, (CipherContext*, int, int, void*))                                     \
  X(int, EVP_CipherInit_ex, (CipherContext*, const Cipher*, void*, const Octet*, const Octet*, int)) \
  X(int, EVP_CipherUpdate, (CipherContext*, Octet*, int*, const Octet*, int))                        \
  X(int, EVP_CipherFinal_ex, (CipherContext*, Octet*, int*))                                         \
  X(PrivateKey*, d2i_AutoPrivateKey, (PrivateKey**, const Octet**, long))                            \
  X(void, EVP_PKEY_free, (PrivateKey*))                                                              \
  X(Certificate*, d2i_X509, (Certificate**, const Octet**, long))                                    \
  X(int, i2d_X509, (const Certificate*, Octet**))                                                    \
  X(void, X509_free, (Certificate*))                                                                 \
  X(Name*, X509_get_subject_name, (const Certificate*))                                              \
  X(int, i2d_X509_NAME, (const Name*, Octet**))                                                      \
  X(RevocationList*, d2i_X509_CRL, (RevocationList**, const Octet**, long))                          \
  X(void, X509_CRL_free, (RevocationList*))                                                          \
  X(Stack*, OPENSSL_sk_new_null, ())                                                                 \
  X(void, OPENSSL_sk_free, (Stack*))                                                                 \
  X(int, OPENSSL_sk_push, (Stack*, const void*))                                                     \
  X(int, OPENSSL_sk_num, (const Stack*))                                                             \
  X(Store*, X509_STORE_new, ())                                                                      \
  X(void, X509_STORE_free, (Store*))                                                                 \
  X(int, X509_STORE_add_cert, (Store*, Certificate*))                                                \
  X(int, X509_STORE_add_crl, (Store*, RevocationList*))                                              \
  X(int, X509_STORE_set_flags, (Store*, unsigned long))                                              \
  X(Verification*, X509_STORE_CTX_new, ())                                                           \
  X(void, X509_STORE_CTX_free, (Verification*))                                                      \
  X(int, X509_STORE_CTX_init, (Verification*, Store*, Certificate*, Stack*))                         \
  X(int, X509_STORE_CTX_set_default, (Verification*, const char*))                                   \
  X(void, X509_STORE_CTX_set_verify_cb, (Verification*, int (*)(int, Verification*)))                \
  X(int, X509_verify_cert, (Verification*))                                                          \
  X(Stack*, X509_STORE_CTX_get0_chain, (const Verification*))                                        \
  X(int, X509_STORE_CTX_get_error_depth, (const Verification*))                                      \
  X(Certificate*, X509_STORE_CTX_get0_cert, (const Verification*))                                   \
  X(int, X509_STORE_CTX_get_error, (const Verification*))                                            \
  X(void, X509_STORE_CTX_set_error, (Verification*, int))                                            \
  X(const char*, X509_verify_cert_error_string, (long))                                              \
  X(BioMethod*, BIO_meth_new, (int, const char*))                                                    \
  X(int, BIO_meth_set_write, (BioMethod*, int (*)(Bio*, const char*, int)))                          \
  X(int, BIO_meth_set_read, (BioMethod*, int (*)(Bio*, char*, int)))                                 \
  X(int, BIO_meth_set_ctrl, (BioMethod*, long (*)(Bio*, int, long, void*)))                          \
  X(Bio*, BIO_new, (const BioMethod*))                                                               \
  X(void, BIO_set_data, (Bio*, void*))                                                               \
  X(void*, BIO_get_data, (Bio*))                                                                     \
  X(void, BIO_set_init, (Bio*, int))                                                                 \
  X(void, BIO_set_flags, (Bio*, int))                                                                \
  X(const Method*, TLS_method, ())                                                                   \
  X(Context*, SSL_CTX_new, (const Method*))                                                          \
  X(void, SSL_CTX_free, (Context*))                                                                  \
  X(long, SSL_CTX_ctrl, (Context*, int, long, void*))                                                \
  X(int, SSL_CTX_set_ciphersuites, (Context*, const char*))                                          \
  X(int, SSL_CTX_set_num_tickets, (Context*, size_t))                                                \
  X(void, SSL_CTX_set_default_read_buffer_len, (Context*, size_t))                                   \
  X(void, SSL_CTX_set_verify, (Context*, int, int (*)(int, Verification*)))                          \
  X(void, SSL_CTX_set_psk_client_callback, (Context*, OfferKey))                                     \
  X(void, SSL_CTX_set_psk_server_callback, (Context*, FindKey))                                      \
  X(int, SSL_CTX_use_certificate, (Context*, Certificate*))                                          \
  X(int, SSL_CTX_use_PrivateKey, (Context*, PrivateKey*))                                            \
  X(int, SSL_CTX_check_private_key, (const Context*))                                                \
  X(Store*, SSL_CTX_get_cert_store, (const Context*))                                                \
  X(Ssl*, SSL_new, (Context*))                                                                       \
  X(void, SSL_free, (Ssl*))                                                                          \
  X(void, SSL_set_bio, (Ssl*, Bio*, Bio*))                                                           \
  X(int, SSL_set_session_id_context, (Ssl*, const Octet*, unsigned))                                 \
  X(void, SSL_set_connect_state, (Ssl*))                                                             \
  X(void, SSL_set_accept_state, (Ssl*))                                                              \
  X(int, SSL_do_handshake, (Ssl*))                                                                   \
  X(long, SSL_get_verify_result, (const Ssl*))                                                       \
  X(int, SSL_read_ex, (Ssl*, void*, size_t, size_t*))                                                \
  X(int, SSL_write_ex, (Ssl*, const void*, size_t, size_t*))                                         \
  X(int, SSL_has_pending, (const Ssl*))                                                              \
  X(int, SSL_key_update, (Ssl*, int))

struct Library {
#define PYCOLL_DECLARE(result, name, parameters) result(*name) parameters;
  PYCOLL_OPENSSL_FUNCTIONS(PYCOLL_DECLARE)
#undef PYCOLL_DECLARE
};

// Names a shared object that is linked to OpenSSL, such as Python's _ssl, to be tried before the system's libraries.
void prefer(std::string file);
// Loads OpenSSL on first use, and returns its functions. Raises TransportError if the machine has none.
const Library& library();
// Returns the reason for this thread's oldest error, and clears its errors.
std::string take_error();

// A guard that pycoll's threads hold around their OpenSSL calls. They must make none if it is false, because OpenSSL
// frees its tables at exit, while those threads may still run.
class Use {
 public:
  Use();
  ~Use();
  Use(const Use&) = delete;
  Use& operator=(const Use&) = delete;
  explicit operator bool() const { return open_; }

 private:
  bool open_;
};

}  // namespace pycoll::openssl

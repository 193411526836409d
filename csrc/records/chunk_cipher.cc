#include "records/chunk_cipher.h"

#include <cstring>

#include "core/error.h"
#include "core/openssl.h"

namespace pycoll::records {
namespace {

using openssl::Octet;

// A context for one call, so that threads may read the same file.
class Gcm {
 public:
  enum Direction { kDecrypt = 0, kEncrypt = 1 };

  Gcm(const Octet* key, Direction direction) : direction_(direction) {
    PYCOLL_CHECK_AS(Error, bool(use_), "mapreduce: the process is ending");
    context_ = library_.EVP_CIPHER_CTX_new();
    if (context_ && library_.EVP_CipherInit_ex(context_, library_.EVP_aes_256_gcm(), nullptr, key, nullptr, direction))
      return;
    library_.EVP_CIPHER_CTX_free(context_);
    throw Error(concat("mapreduce: OpenSSL has no AES-256-GCM: ", openssl::take_error()));
  }
  ~Gcm() { library_.EVP_CIPHER_CTX_free(context_); }
  Gcm(const Gcm&) = delete;
  Gcm& operator=(const Gcm&) = delete;

  // Encrypts or decrypts one chunk. Its tag follows `to`, and is written or verified there.
  bool apply(uint64_t number, const char* from, char* to) {
    constexpr int kGetTag = 0x10, kSetTag = 0x11;  // EVP_CTRL_AEAD_GET_TAG, EVP_CTRL_AEAD_SET_TAG
    Octet nonce[12] = {};
    std::memcpy(nonce, &number, sizeof number);
    Octet* const out = reinterpret_cast<Octet*>(to);
    const auto tag = [&](int command) {
      return library_.EVP_CIPHER_CTX_ctrl(context_, command, ChunkCipher::kTag, out + ChunkCipher::kChunk) > 0;
    };
    int length = 0;
    return library_.EVP_CipherInit_ex(context_, nullptr, nullptr, nullptr, nonce, direction_) > 0 &&
           library_.EVP_CipherUpdate(context_, out, &length, reinterpret_cast<const Octet*>(from),
                                     ChunkCipher::kChunk) > 0 &&
           (direction_ == kEncrypt || tag(kSetTag)) &&
           library_.EVP_CipherFinal_ex(context_, out + length, &length) > 0 && (direction_ == kDecrypt || tag(kGetTag));
  }

 private:
  const openssl::Library& library_ = openssl::library();
  const openssl::Use use_;
  Direction direction_;
  openssl::CipherContext* context_ = nullptr;
};

}  // namespace

ChunkCipher::ChunkCipher() {
  const openssl::Use use;
  PYCOLL_CHECK_AS(Error, bool(use), "mapreduce: the process is ending");
  PYCOLL_CHECK_AS(Error, openssl::library().RAND_bytes(key_.data(), int(key_.size())) == 1,
                  "mapreduce: OpenSSL cannot draw a key: ", openssl::take_error());
}

ChunkCipher::~ChunkCipher() {
  explicit_bzero(key_.data(), key_.size());
}

std::string ChunkCipher::encrypt(std::string_view plain) {
  Gcm gcm(key_.data(), Gcm::kEncrypt);
  const size_t count = plain.size() / kChunk;
  std::string stored(count * kStored, 0);
  for (size_t i = 0; i < count; ++i)
    PYCOLL_CHECK_AS(Error, gcm.apply(chunks_++, &plain[i * kChunk], &stored[i * kStored]),
                    "mapreduce: OpenSSL cannot encrypt: ", openssl::take_error());
  return stored;
}

size_t ChunkCipher::decrypt(uint64_t first, std::string& stored) const {
  Gcm gcm(key_.data(), Gcm::kDecrypt);
  const size_t count = stored.size() / kStored;
  size_t done = 0;
  while (done < count && gcm.apply(first + done, &stored[done * kStored], &stored[done * kStored])) ++done;
  if (done < count) openssl::library().ERR_clear_error();
  return done;
}

}  // namespace pycoll::records

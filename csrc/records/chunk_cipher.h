// OpenSSL's AES-256-GCM over the chunks of one file, with a random key that only this object has. A chunk's number is
// its nonce, so it opens only at its own place in its own file.
#pragma once
#include <array>
#include <cstddef>
#include <cstdint>
#include <string>
#include <string_view>

namespace pycoll::records {

class ChunkCipher {
 public:
  static constexpr size_t kChunk = 4 << 10;  // the least that a Reader asks for
  static constexpr size_t kTag = 16;
  static constexpr size_t kStored = kChunk + kTag;

  ChunkCipher();
  ~ChunkCipher();
  ChunkCipher(const ChunkCipher&) = delete;
  ChunkCipher& operator=(const ChunkCipher&) = delete;

  // Encrypts the file's next chunks, and returns them as they are stored. `plain` holds a whole number of chunks.
  std::string encrypt(std::string_view plain);
  // Decrypts in place the stored chunks from number `first` on. Returns the number before the first inauthentic one.
  size_t decrypt(uint64_t first, std::string& stored) const;
  uint64_t chunks() const { return chunks_; }  // encrypted so far

 private:
  std::array<unsigned char, 32> key_;
  uint64_t chunks_ = 0;  // It only grows, so no nonce comes twice.
};

}  // namespace pycoll::records

// HMAC-SHA256 (RFC 2104, FIPS 180-4), for short messages.
// It serves only jobs without encryption, which run on machines without OpenSSL too. Python's hashlib would need the
// GIL. tests/cpp/test_data_port.cc checks it against the vectors of RFC 4231.
#pragma once
#include <array>
#include <cstdint>

#include "core/bytes.h"

namespace pycoll {

using Digest = std::array<std::byte, 32>;

class Sha256 {
 public:
  static constexpr size_t kBlock = 64;  // bytes

  Sha256& add(ConstBytes bytes);
  // Returns the digest of all that was added. Nothing may be added afterwards.
  Digest finish();

 private:
  void compress();

  std::array<uint32_t, 8> state_{0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a,
                                 0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19};
  std::array<std::byte, kBlock> block_{};
  uint64_t bytes_ = 0;
};

class Hmac {
 public:
  explicit Hmac(ConstBytes key);

  Digest of(ConstBytes message) const;
  // Whether the digest is the message's. The comparison takes constant time.
  bool verify(ConstBytes message, const Digest& digest) const;

 private:
  Sha256 inner_, outer_;  // Each has absorbed its padded key.
};

}  // namespace pycoll

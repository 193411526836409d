#include "core/hmac.h"

#include <algorithm>
#include <bit>

namespace pycoll {
namespace {

constexpr uint32_t kRoundConstants[64] = {
    0x428a2f98, 0x71374491, 0xb5c0fbcf, 0xe9b5dba5, 0x3956c25b, 0x59f111f1, 0x923f82a4, 0xab1c5ed5,
    0xd807aa98, 0x12835b01, 0x243185be, 0x550c7dc3, 0x72be5d74, 0x80deb1fe, 0x9bdc06a7, 0xc19bf174,
    0xe49b69c1, 0xefbe4786, 0x0fc19dc6, 0x240ca1cc, 0x2de92c6f, 0x4a7484aa, 0x5cb0a9dc, 0x76f988da,
    0x983e5152, 0xa831c66d, 0xb00327c8, 0xbf597fc7, 0xc6e00bf3, 0xd5a79147, 0x06ca6351, 0x14292967,
    0x27b70a85, 0x2e1b2138, 0x4d2c6dfc, 0x53380d13, 0x650a7354, 0x766a0abb, 0x81c2c92e, 0x92722c85,
    0xa2bfe8a1, 0xa81a664b, 0xc24b8b70, 0xc76c51a3, 0xd192e819, 0xd6990624, 0xf40e3585, 0x106aa070,
    0x19a4c116, 0x1e376c08, 0x2748774c, 0x34b0bcb5, 0x391c0cb3, 0x4ed8aa4a, 0x5b9cca4f, 0x682e6ff3,
    0x748f82ee, 0x78a5636f, 0x84c87814, 0x8cc70208, 0x90befffa, 0xa4506ceb, 0xbef9a3f7, 0xc67178f2};

}  // namespace

Sha256& Sha256::add(ConstBytes bytes) {
  for (const std::byte each : bytes) {
    block_[bytes_++ % kBlock] = each;
    if (bytes_ % kBlock == 0) compress();
  }
  return *this;
}

Digest Sha256::finish() {
  std::array<std::byte, 8> bits;
  for (size_t i = 0; i < bits.size(); ++i) bits[i] = std::byte(8 * bytes_ >> (56 - 8 * i));
  const std::array<std::byte, kBlock> padding{std::byte{0x80}};
  add(std::span(padding).first(kBlock - (bytes_ + bits.size()) % kBlock)).add(bits);
  Digest digest;
  for (size_t i = 0; i < digest.size(); ++i) digest[i] = std::byte(state_[i / 4] >> (24 - 8 * (i % 4)));
  return digest;
}

// The names are those of FIPS 180-4, section 6.2.2.
void Sha256::compress() {
  using std::rotr;
  uint32_t w[64] = {};
  for (size_t i = 0; i < kBlock; ++i) w[i / 4] = w[i / 4] << 8 | uint32_t(block_[i]);
  for (size_t t = 16; t < 64; ++t) {
    const uint32_t x = w[t - 15], y = w[t - 2];
    w[t] = w[t - 16] + (rotr(x, 7) ^ rotr(x, 18) ^ x >> 3) + w[t - 7] + (rotr(y, 17) ^ rotr(y, 19) ^ y >> 10);
  }
  std::array<uint32_t, 8> working = state_;
  for (size_t t = 0; t < 64; ++t) {
    const auto [a, b, c, d, e, f, g, h] = working;
    const uint32_t t1 = h + (rotr(e, 6) ^ rotr(e, 11) ^ rotr(e, 25)) + ((e & f) ^ (~e & g)) + kRoundConstants[t] + w[t];
    const uint32_t t2 = (rotr(a, 2) ^ rotr(a, 13) ^ rotr(a, 22)) + ((a & b) ^ (a & c) ^ (b & c));
    working = {t1 + t2, a, b, c, d + t1, e, f, g};
  }
  for (size_t i = 0; i < state_.size(); ++i) state_[i] += working[i];
}

Hmac::Hmac(ConstBytes key) {
  std::array<std::byte, Sha256::kBlock> padded{};
  if (key.size() > padded.size())
    std::ranges::copy(Sha256().add(key).finish(), padded.begin());
  else
    std::ranges::copy(key, padded.begin());
  for (std::byte& each : padded) each ^= std::byte{0x36};
  inner_.add(padded);
  for (std::byte& each : padded) each ^= std::byte{0x36 ^ 0x5c};
  outer_.add(padded);
}

Digest Hmac::of(ConstBytes message) const {
  return Sha256(outer_).add(Sha256(inner_).add(message).finish()).finish();
}

bool Hmac::verify(ConstBytes message, const Digest& digest) const {
  const Digest right = of(message);
  volatile uint8_t difference = 0;  // so that the compiler cannot end the loop early
  for (size_t i = 0; i < right.size(); ++i) difference = difference | uint8_t(right[i] ^ digest[i]);
  return difference == 0;
}

}  // namespace pycoll

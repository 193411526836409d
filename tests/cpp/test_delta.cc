// Patches restore every bit, and damaged ones stay inside their arrays, which the sanitizers check.
#include <algorithm>
#include <random>
#include <vector>

#include "check.h"
#include "kernels/delta.h"
#include "levels.h"

using namespace pycoll;

TEST("patches restore every bit and survive damage") {
  std::mt19937 random(0);
  const auto levels = available();
  for (const size_t width : {1, 2, 4})
    for (const size_t count : {1, 63, 65, 8192, 8192 + 77})
      for (const size_t one_in : {1, 3, 20, 5000}) {
        std::vector<std::byte> old(count * width), patch(4 * old.size() + 64);
        for (std::byte& byte : old) byte = std::byte(random());
        auto next = old, base = old;
        for (std::byte& byte : next)
          if (random() % one_in == 0) byte ^= std::byte(1 << random() % 8);
        size_t length = 0;
        for (const auto level : levels) {
          kernels::select_simd(level);
          length = kernels::encode_delta(base, next, width, patch).value();
          CHECK(base == next);
          CHECK(kernels::apply_delta(base = old, {patch.data(), length}, width, 1) && base == next);
          CHECK(kernels::apply_delta(base, {patch.data(), length}, width, -1) && base == old);
        }
        patch.resize(length);

        for (int trial = 0; trial < 8; ++trial) {
          std::vector<std::byte> cut(patch.begin(), patch.begin() + random() % patch.size()), damaged = patch;
          CHECK(!kernels::apply_delta(base, cut, width, 1));
          CHECK(!kernels::encode_delta(base = old, next, width, cut) && base == next);
          damaged[(trial < 4 ? trial : random()) % patch.size()] = std::byte(random() % 40);
          for (const int sign : {1, -1}) kernels::apply_delta(base, damaged, width, sign);
          CHECK(base == next);
        }
      }
}

TEST("digests tell sparse arrays apart on every instruction set") {
  std::vector<uint64_t> first;
  for (const auto level : available()) {
    kernels::select_simd(level);
    std::vector<uint64_t> digests;
    std::vector<std::byte> x(2100);
    for (size_t at = 0; at < x.size() / 2; ++at) {
      digests.push_back(kernels::block_digest({x.data(), at}));
      // The sum of the two positions is constant, which a linear checksum would not notice.
      for (const size_t flipped : {at, x.size() - 1 - at, at}) {
        x[flipped] ^= std::byte{0x80};
        digests.push_back(kernels::block_digest(x));
      }
      x[x.size() - 1 - at] = std::byte{0};
    }
    if (first.empty()) first = digests;
    CHECK(digests == first);
  }
  std::sort(first.begin(), first.end());
  CHECK(std::adjacent_find(first.begin(), first.end()) == first.end());
}

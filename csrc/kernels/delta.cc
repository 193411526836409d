#include "kernels/delta.h"

#include <algorithm>
#include <cstring>

#include "core/error.h"
#include "kernels/cpu/tables.h"

namespace pycoll::kernels {
namespace {

// AVX-512 takes the body of AVX2.
const DeltaCoder& delta_coder(size_t width, size_t bytes) {
  PYCOLL_CHECK((width == 1 || width == 2 || width == 4) && bytes % width == 0, "delta: got ", bytes, " bytes of width ",
               width, ", wanted whole elements of 1, 2 or 4 bytes");
  return pick(&Tables::delta).coders[width / 2];
}

}  // namespace

std::optional<size_t> encode_delta(Bytes base, ConstBytes next, size_t width, Bytes patch) {
  PYCOLL_CHECK(next.size() == base.size(), "delta: got ", next.size(), " bytes, wanted ", base.size());
  const DeltaCoder& coder = delta_coder(width, base.size());
  size_t used = 0;
  for (size_t at = 0; at < base.size(); at += kDeltaSegment * width) {
    const size_t length = std::min(kDeltaSegment, (base.size() - at) / width);
    const size_t written = coder.encode(&base[at], &next[at], length, patch.data() + used, patch.size() - used);
    if (!written) {
      std::memcpy(&base[at], &next[at], base.size() - at);
      return {};
    }
    used += written;
  }
  return used;
}

bool apply_delta(Bytes base, ConstBytes patch, size_t width, int sign) {
  const DeltaCoder& coder = delta_coder(width, base.size());
  for (size_t at = 0; at < base.size(); at += kDeltaSegment * width) {
    const size_t length = std::min(kDeltaSegment, (base.size() - at) / width);
    const size_t read = coder.apply(&base[at], length, patch.data(), patch.size(), sign);
    if (!read) return false;
    patch = patch.subspan(read);
  }
  return patch.empty();
}

uint64_t block_digest(ConstBytes bytes) {
  return pick(&Tables::delta).digest(bytes.data(), bytes.size());
}

}  // namespace pycoll::kernels

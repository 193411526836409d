#include "kernels/checksum.h"

#include <atomic>

#include "core/codec_threads.h"
#include "kernels/cpu/tables.h"

namespace pycoll::kernels {

uint32_t mixed_sum(ConstBytes part, uint32_t first) {
  std::atomic<uint32_t> sum{0};
  for_parallel_slices((part.size() + 3) / 4, [&](Range words) {
    const size_t at = 4 * words.begin, bytes = std::min(4 * words.count, part.size() - at);
    sum += pick(&Tables::quantize).mixed_sum(part.data() + at, bytes, first + uint32_t(words.begin));
  });
  return sum;
}

uint32_t checksum(ConstBytes bytes) {
  return uint32_t(bytes.size()) + mixed_sum(bytes, 0);
}

uint64_t checksum64(ConstBytes bytes) {
  return uint64_t{mixed_sum(bytes, 1u << 31)} << 32 | checksum(bytes);
}

}  // namespace pycoll::kernels

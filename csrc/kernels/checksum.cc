#include "kernels/checksum.h"

#include "kernels/cpu/tables.h"

namespace pycoll::kernels {

uint32_t mixed_sum(ConstBytes part, uint32_t first) {
  return pick(&Tables::quantize).mixed_sum(part.data(), part.size(), first);
}

uint32_t checksum(ConstBytes bytes) {
  return uint32_t(bytes.size()) + mixed_sum(bytes, 0);
}

uint64_t checksum64(ConstBytes bytes) {
  return uint64_t{mixed_sum(bytes, 1u << 31)} << 32 | checksum(bytes);
}

}  // namespace pycoll::kernels

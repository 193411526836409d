#include "kernels/zeros.h"

#include <cstring>

#include "core/copy.h"
#include "core/dry_run.h"
#include "kernels/reduce.h"

namespace pycoll::kernels {

// The C library compares with the widest vectors that the processor has, and stops at the first difference.
bool is_zero(ConstBytes bytes) {
  alignas(64) static constexpr std::byte kZeros[4096] = {};
  if (DryRun::is_running()) return false;
  for (size_t at = 0; at < bytes.size(); at += sizeof kZeros)
    if (std::memcmp(bytes.data() + at, kZeros, std::min(sizeof kZeros, bytes.size() - at)) != 0) return false;
  return true;
}

void clear(Buffer x) {
  if (!x.device.is_host()) return fill_with_zeros(x);
  for_runs_of_values(
      {0, x.count}, [&](Range block) { return is_zero(x[block].span()); }, [&](Range run) { fill_with_zeros(x[run]); },
      [](Range) {});
}

void convert_sparing_zeros(Buffer dst, ConstBuffer src) {
  if (dst.data == src.data || !dst.device.is_host() || !src.device.is_host()) return convert_into(dst, src);
  for_runs_of_values(
      {0, dst.count}, [&](Range block) { return is_zero(src[block].span()); },
      [&](Range run) { convert_into(dst[run], src[run]); }, [&](Range block) { clear(dst[block]); });
}

}  // namespace pycoll::kernels

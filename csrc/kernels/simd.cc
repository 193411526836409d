#include "kernels/simd.h"

#include <cstdlib>

#include "core/error.h"
#include "core/setting.h"

namespace pycoll::kernels {
namespace {

bool processor_has(Simd level) {
  switch (level) {
    case Simd::scalar: return true;
#if defined(__x86_64__)
    case Simd::avx2: return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("f16c");
    case Simd::avx512:
      return processor_has(Simd::avx2) && __builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512bw") &&
             __builtin_cpu_supports("avx512vl") && __builtin_cpu_supports("avx512dq");
#elif defined(__AARCH64EL__) && defined(__ARM_NEON)
    case Simd::neon: return true;
#endif
    default: return false;
  }
}

Simd named(std::string_view name, const char* caller) {
  for (size_t level = 0; level < kSimdNames.size(); ++level)
    if (kSimdNames[level] == normalized(name)) return Simd(level);
  throw InvalidArgument(concat(caller, ": wanted scalar, neon, avx2 or avx512, got '", name, "'"));
}

}  // namespace

std::atomic<Simd> simd_in_use{Simd::unknown};

Simd find_simd() {
  const char* ceiling = std::getenv("PYCOLL_SIMD");
  Simd level = ceiling && !normalized(ceiling).empty() ? named(ceiling, "PYCOLL_SIMD") : Simd::avx512;
  while (!processor_has(level)) level = Simd(size_t(level) - 1);
  simd_in_use.store(level, std::memory_order_relaxed);
  return level;
}

std::string_view simd() {
  return kSimdNames[size_t(simd_level())];
}

void select_simd(std::string_view name) {
  const Simd level = named(name, "select_simd");
  PYCOLL_CHECK(processor_has(level), "select_simd: this processor has no ", name);
  simd_in_use.store(level, std::memory_order_relaxed);
}

}  // namespace pycoll::kernels

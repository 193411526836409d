// Which instruction set the kernels use: picked at the first use, the best that this processor and this build have.
#pragma once
#include <array>
#include <atomic>
#include <cstdint>
#include <string_view>

namespace pycoll::kernels {

// The instruction sets, ordered by what they offer. No processor has all of them.
enum class Simd : uint8_t { scalar, neon, avx2, avx512, unknown };
inline constexpr std::array<std::string_view, size_t(Simd::unknown)> kSimdNames = {"scalar", "neon", "avx2", "avx512"};

extern std::atomic<Simd> simd_in_use;
Simd find_simd();  // sets simd_in_use from the processor and the environment

// Returns the level in use. PYCOLL_SIMD names a ceiling for it; raises InvalidArgument if that is none of kSimdNames.
inline Simd simd_level() {
  const Simd level = simd_in_use.load(std::memory_order_relaxed);
  return level == Simd::unknown ? find_simd() : level;
}

// Returns the name of the level in use. select_simd() sets it for tests, and throws InvalidArgument if this processor
// cannot run it.
std::string_view simd();
void select_simd(std::string_view name);

}  // namespace pycoll::kernels

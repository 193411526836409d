#include "core/copy.h"

#include <cstring>

#include "core/device_stream.h"
#include "core/dry_run.h"
#include "core/prefetch.h"

#if defined(__x86_64__)
#include <immintrin.h>
#endif

namespace pycoll {
namespace {

#if defined(__x86_64__)
constexpr size_t kLine = 64;
// From about here on the C library copies by `rep movsb`, which on some processors is several times slower for some
// distances between the two arrays.
constexpr size_t kLongBytes = 2 << 10;
// Up to this size, streaming does not repay the fence and the trip to memory.
constexpr size_t kUnstreamedBytes = 4 << 10;
constexpr size_t kWriteAhead = 1 << 10;

// Copies whole cache lines with AVX2. `bytes` is a multiple of two lines, and `dst` is aligned to one.
template <Stores stores>
[[gnu::target("avx2")]] void copy_lines(std::byte* dst, const std::byte* src, size_t bytes) {
  const size_t ahead = prefetch_distance(bytes);
  for (size_t at = 0; at < bytes; at += 2 * kLine) {
    __builtin_prefetch(src + at + ahead);
    __builtin_prefetch(src + at + ahead + kLine);
    // A store must first take its line from memory or from the peer that last read it. Lines beyond the end may be in
    // use.
    if (stores == Stores::ordinary && ahead && at + kWriteAhead < bytes) {
      prefetch_to_write(dst + at + kWriteAhead);
      prefetch_to_write(dst + at + kWriteAhead + kLine);
    }
    __m256i lines[4];
    for (int i = 0; i < 4; ++i) lines[i] = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(src + at) + i);
    for (int i = 0; i < 4; ++i) {
      __m256i* const to = reinterpret_cast<__m256i*>(dst + at) + i;
      asm("" : "+x"(lines[i]));  // Otherwise the compiler would turn this loop into memcpy.
      stores == Stores::streaming ? _mm256_stream_si256(to, lines[i]) : _mm256_store_si256(to, lines[i]);
    }
  }
  if (stores == Stores::streaming) _mm_sfence();
}

// Streams whole cache lines on processors without AVX2, which virtual machines often present.
void stream_lines_by_sse2(std::byte* dst, const std::byte* src, size_t bytes) {
  for (size_t at = 0; at < bytes; at += sizeof(__m128i))
    _mm_stream_si128(reinterpret_cast<__m128i*>(dst + at), _mm_loadu_si128(reinterpret_cast<const __m128i*>(src + at)));
  _mm_sfence();
}

const bool has_avx2 = (__builtin_cpu_init(), __builtin_cpu_supports("avx2"));
#endif

}  // namespace

void copy_into(std::byte* dst, const std::byte* src, size_t bytes, [[maybe_unused]] Stores stores) {
  if (DryRun::skips(Task::move, 2 * bytes)) return;
#if defined(__x86_64__)
  const bool streams = stores == Stores::streaming && bytes > kUnstreamedBytes;
  if (bytes >= kLongBytes && (has_avx2 || streams)) {
    const size_t head = -reinterpret_cast<uintptr_t>(dst) % kLine, lines = (bytes - head) / (2 * kLine) * (2 * kLine);
    if (head) std::memcpy(dst, src, head);
    const auto copy = !has_avx2 ? stream_lines_by_sse2
                      : streams ? copy_lines<Stores::streaming>
                                : copy_lines<Stores::ordinary>;
    copy(dst + head, src + head, lines);
    dst += head + lines, src += head + lines, bytes -= head + lines;
  }
#endif
  if (bytes) std::memcpy(dst, src, bytes);
}

void enqueue_copy(std::byte* dst, const std::byte* src, size_t bytes) {
  device_runtime().copy(dst, src, bytes, OnStream::current().handle());
}

void fill_with_zeros(Buffer x) {
  if (DryRun::skips(Task::move, x.bytes())) return;
  if (x.count == 0) return;
  if (x.device.is_host())
    std::memset(x.data, 0, x.bytes());
  else
    device_runtime().fill(x.data, std::byte{0}, x.bytes(), OnStream::current().handle());
}

}  // namespace pycoll

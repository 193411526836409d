#include "transport/compressor.h"

#include <utility>
#include <vector>

#include "core/background.h"
#include "core/deadline.h"
#include "kernels/lossless.h"

namespace pycoll {
namespace {

thread_local std::vector<std::byte> compressed_chunk;

}  // namespace

bool Compressor::should_compress(size_t bytes, double link_rate) {
  if (mode() == Mode::always || policy_.should_compress(bytes, link_rate, program_computes())) return true;
  count_sent(bytes);
  return false;
}

ConstBytes Compressor::compress(ConstBytes chunk) {
  std::vector<std::byte>& output = compressed_chunk;
  const bool is_warm = !output.empty();  // The time of a thread's first call is mostly page faults.
  output.resize(std::max(output.size(), kernels::lossless::bound(chunk.size())));
  const double begin = Deadline::now();
  const size_t size = kernels::lossless::compress(chunk, output.data()), saved = size ? chunk.size() - size : 0;
  if (is_warm) policy_.record_attempt(chunk.size(), saved, Deadline::now() - begin);
  saved_.store(saved_bytes() + saved, std::memory_order_relaxed);
  count_sent(chunk.size() - saved);
  return {output.data(), size};
}

ConstBytes Compressor::compress_padded(ConstBytes chunk, DType dtype) {
  if (kernels::lossless::padded_size(chunk.size(), dtype) >= chunk.size()) return {};
  std::vector<std::byte>& output = compressed_chunk;
  output.resize(std::max(output.size(), kernels::lossless::bound(chunk.size())));
  const size_t size = kernels::lossless::compress_padded(chunk, dtype, output.data());
  pads_ &= size > 0;
  if (size) saved_.store(saved_bytes() + chunk.size() - size, std::memory_order_relaxed);
  return {output.data(), size};
}

void Compressor::count_sent(size_t bytes) {
  constexpr size_t kThroughputWindow = 32 << 20;  // It is much more than a socket's buffer takes in a burst.
  if ((window_bytes_ += bytes) < kThroughputWindow) return;
  const double now = Deadline::now();
  policy_.record_throughput(double(std::exchange(window_bytes_, 0)) / (now - std::exchange(window_begin_, now)));
}

}  // namespace pycoll

// Lossless compression of the chunks that one transport sends. It lies below the algorithms, so it cannot change the
// order of a sum. Each sender decides by itself, and receivers take chunks of both kinds.
#pragma once
#include <atomic>
#include <cstdint>

#include "core/bytes.h"
#include "core/dtype.h"
#include "transport/compression_policy.h"

namespace pycoll {

class Compressor {
 public:
  enum class Mode { off, automatic, always };

  // Sets the mode. This and saved_bytes() are thread-safe.
  void set_mode(Mode mode) { mode_.store(mode, std::memory_order_relaxed); }
  uint64_t saved_bytes() const { return saved_.load(std::memory_order_relaxed); }

  bool is_forced() const { return mode() == Mode::always; }
  // Whether the chunks of a message of this size are to be offered to should_compress().
  bool considers(size_t bytes) const {
    return bytes >= kShortest && (mode() == Mode::always || (mode() == Mode::automatic && bytes >= kShortestAutomatic));
  }
  // Decides whether to compress a chunk. `link_rate` is in bytes per second to its receiver, or infinity if unknown.
  bool should_compress(size_t bytes, double link_rate);
  // Returns the recent throughput to all peers together, in bytes per second.
  double throughput() const { return policy_.throughput(); }
  // Compresses a chunk losslessly. The result is empty if the chunk does not shrink. It is valid until this thread's
  // next call.
  ConstBytes compress(ConstBytes chunk);

  // Whether fixed-length compression is still in use; it stops for good once a chunk has not fitted. If each chunk were
  // tried anew, the lengths of such data would show which chunks are zero.
  bool pads() const { return pads_; }
  // Compresses a chunk of at most one block to a fixed length. The result is as for compress().
  ConstBytes compress_padded(ConstBytes chunk, DType dtype);

 private:
  // Latency decides the time of shorter messages.
  static constexpr size_t kShortest = 256, kShortestAutomatic = 16 << 10;

  Mode mode() const { return mode_.load(std::memory_order_relaxed); }
  void count_sent(size_t bytes);

  std::atomic<Mode> mode_{Mode::off};
  std::atomic<uint64_t> saved_{0};
  CompressionPolicy policy_;
  bool pads_ = true;
  size_t window_bytes_ = 0;
  double window_begin_ = 0;
};

}  // namespace pycoll

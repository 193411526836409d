// A codec's kernels for collectives on GPUs. Each call handles the chunks of up to 16 ranks, so the number of
// launches does not depend on them. Calls only enqueue, and give the bits of the CPU.
//
// Payloads have no header or checksum, because the ranks have compared their calls. After a peer's death a payload may
// hold anything, so decoders must stay within their arrays whatever it says.
#pragma once
#include "core/buffer.h"
#include "core/device_meeting.h"
#include "kernels/feedback_rule.h"

namespace pycoll::kernels {

// Elements [begin, begin + count) of an array, and their payload.
struct Chunk {
  std::byte* payload = nullptr;  // aligned to 16 bytes
  uint64_t begin = 0;
  uint32_t count = 0;
  uint32_t entries = 0;  // the most elements that the payload carries
};

struct Chunks {
  static constexpr uint32_t kMost = 16;

  Chunk of[kMost];
  uint64_t size = 0;
  // The device's barrier counter, if the payloads are in inboxes. They then point into the first halves, and the
  // counter selects the half.
  const uint64_t* barriers = nullptr;

  void push_back(const Chunk& chunk) { of[size++] = chunk; }
  const Chunk* begin() const { return of; }
  const Chunk* end() const { return of + size; }
  uint32_t longest() const {
    uint32_t most = 0;
    for (const Chunk& chunk : *this) most = std::max(most, chunk.count);
    return most;
  }
};

class ChunkCodec {
 public:
  struct Encoding {
    ConstBuffer in;
    float* residual;  // null, or as long as `in`
    // The counter of random numbers, as in Quantizer.
    uint64_t step, index;
    uint32_t stream;
    FeedbackRule rule{};
    float weight = 1;         // A fused codec multiplies the new residual by it.
    DeviceMeeting barrier{};  // the barrier that ends the kernel of a codec with inboxes, if it has ranks
  };
  struct Sum {
    Buffer out;
    int divisor;
    // The unencoded term of the chunk that has no payload, if there is one. `own` may be `out`. The residual is added
    // and cleared.
    ConstBuffer own{};
    float* residual = nullptr;
  };

  virtual ~ChunkCodec() = default;
  // Whether the codec accepts f16 and bf16 arrays as well as f32.
  virtual bool is_fused() const { return false; }
  // Whether its payloads may lie in inboxes, and not only in local memory.
  virtual bool uses_inboxes() const { return false; }
  virtual size_t payload_bytes(const Chunk& chunk) const = 0;

  // Encodes the chunks, none of which is empty.
  virtual void encode(const Encoding& what, const Chunks& to) = 0;
  // Adds one chunk of each rank in rank order, in f32. All are as long as `out`.
  virtual void sum(const Sum& what, const Chunks& from) = 0;
  // Decodes the chunks, which cover `out`.
  virtual void decode(Buffer out, const Chunks& from) = 0;
};

// The extra steps that the sparse allreduce of algo/compressed/sparse.cc needs. Their chunks span the whole array.
class TopkChunkCodec : public ChunkCodec {
 public:
  struct Reduction {
    Buffer sums;      // temporary memory as long as the array
    float* residual;  // or null
    int rank, divisor;
  };

  // Writes this rank's selection, without zeros and not yet rounded. `threshold` is null, or a TopkKept.
  virtual void select(ConstBuffer in, float* residual, std::byte* threshold, const Chunk& to) = 0;
  // Sums this rank's part of all selections, and writes the largest sums. It overwrites the selections' values.
  virtual void reduce(const Reduction& what, const Chunks& selections, const Chunk& to) = 0;
};

// An order of summation: each step adds one rank's term to another's, and the sum ends in the term of `root`.
struct SumOrder {
  struct Step {
    uint32_t to, from;
  };
  Step steps[Chunks::kMost] = {};
  uint32_t size = 0, root = 0;

  void add(int to, int from) { steps[size++] = {uint32_t(to), uint32_t(from)}; }
};

}  // namespace pycoll::kernels

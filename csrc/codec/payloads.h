// Encodes, sums and decodes the payloads that a collective sends as messages.
//
// Host arrays have the wires of codec.h. A device uses the fused kernels and the bare payloads of
// kernels/chunk_codec.h, and only enqueues. For TopK and RandomK it keeps to wires, which are shorter than its lists of
// entries; decoding one waits for its check.
#pragma once
#include <span>

#include "codec/codec.h"
#include "core/partition.h"
#include "core/scratch.h"
#include "kernels/chunk_codec.h"

namespace pycoll::codec {

// Some elements of an array and their payload. A part without elements is skipped.
struct Part {
  Range range;
  Bytes payload;
  int source = 0;  // the rank that encoded it
};

class Payloads {
 public:
  // `stream` is that of the arrays' device, or null for host memory.
  explicit Payloads(DeviceStream* stream) : on_device_(stream), sum_(stream), decoded_(stream) {}

  // The length of a payload of `count` elements. On a device it is a multiple of 16, and so must its address be.
  size_t bytes(const Codec& codec, size_t count);
  // How many of its `count` elements a payload has values of. On a device this is an upper bound.
  size_t carried(const Codec& codec, ConstBytes payload, size_t count) const;

  // The residual is as long as `in`, or has no data. It becomes what the payloads lack, times `weight`.
  // Under a bound it is divided by that first. Otherwise a residual with a weight must be zero.
  // moment.index is that of the first element of `in`.
  void encode(const Codec& codec, ConstBuffer in, Buffer residual, Moment moment, std::span<const Part> parts,
              int weight = 1);
  // These raise TransportError for a corrupted wire. The parts of add() cover `sums`.
  void decode(const Codec& codec, Buffer out, std::span<const Part> parts);
  void add(const Codec& codec, Buffer sums, std::span<const Part> parts);
  // Adds one payload of each rank in rank order. An empty one stands for `what.own`.
  void sum(const Codec& codec, const kernels::ChunkCodec::Sum& what, std::span<const ConstBytes> payloads);

  void trim(size_t keep);

 private:
  std::unique_ptr<kernels::ChunkCodec> fused(const Codec& codec);

  const bool on_device_;
  Scratch sum_, decoded_;
};

}  // namespace pycoll::codec

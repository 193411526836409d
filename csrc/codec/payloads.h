// Encodes, sums and decodes the payloads that a collective sends as messages.
// Host arrays have the wires of codec.h. A device uses the fused kernels and the bare payloads of
// kernels/chunk_codec.h, and only enqueues. For TopK and RandomK it uses wires, which are shorter than its lists of
// entries; decoding one waits for its check.
// Arrays are f32, or 16-bit floats where takes_halves() says so. The host converts those one part at a time. There a
// quantizer's sums pass over memory once, block by block, and leave blocks of zeros alone (kernels/zeros.h).
#pragma once
#include <functional>
#include <span>
#include <vector>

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
  Buffer place{};  // If it has data, it replaces that range of the array. Only the host supports this.
};

class Payloads {
 public:
  // `stream` is that of the arrays' device, or null for host memory.
  explicit Payloads(DeviceStream* stream) : on_device_(stream), sum_(stream), decoded_(stream) {}

  // Returns the length of a payload of `count` elements. On a device it is a multiple of 16, as its address must be.
  size_t bytes(const Codec& codec, size_t count);
  bool takes_halves(const Codec& codec);
  // Returns for how many of its `count` elements a payload has values. On a device this is an upper bound.
  size_t carried(const Codec& codec, ConstBytes payload, size_t count) const;

  // Encodes parts of `in` into their payloads. The residual is as long as `in`, or has no data. It becomes the encoding
  // error times `weight`. Under a bound it is divided by the weight first. Otherwise a residual with a weight must be
  // zero. moment.index is that of the first element of `in`. If `decoded` has data, it gets the decoded payloads, and
  // may be `in`.
  void encode(const Codec& codec, ConstBuffer in, Buffer residual, EncodeContext moment, std::span<const Part> parts,
              int weight = 1, Buffer decoded = {});
  // Decode parts into `out`, or add them to the f32 `sums`, which they must cover. Both raise TransportError for a
  // corrupted wire.
  void decode(const Codec& codec, Buffer out, std::span<const Part> parts);
  void add(const Codec& codec, Buffer sums, std::span<const Part> parts);
  // Adds one payload of each rank in rank order. An empty one stands for `what.own`.
  void sum(const Codec& codec, const kernels::ChunkCodec::Sum& what, std::span<const ConstBytes> payloads);

  // Sums the quantized payloads of two ranks on the host. `own_values` has `own` decoded to f32, and may be `out`.
  void sum_pair(Buffer out, int divisor, Buffer own_values, ConstBytes own, const Part& other);

  // Sums arrays of one type in their order, and divides by `divisor`. `out` is f32, and may be one of them.
  void sum_arrays(Buffer out, std::span<const ConstBuffer> terms, int divisor);

  // Returns f32 memory for the values of `array`: the array itself, or for 16-bit floats scratch memory that is valid
  // until its next use.
  Buffer wide(Buffer array);
  // Calls body(payloads, task) for each task, on the host by the codec's threads, each with Payloads of its own.
  void for_each(size_t tasks, const std::function<void(Payloads&, size_t)>& body);
  // Returns how many of these segments to process at a time. More keep the threads busier, but delay the first message.
  size_t batch_for(size_t segments) const;

  void trim(size_t keep);

 private:
  std::unique_ptr<kernels::ChunkCodec> fused(const Codec& codec);
  void for_parts(std::span<const Part> parts, const std::function<void(Payloads&, const Part&)>& body);
  void encode_part(const Codec& codec, ConstBuffer in, Buffer residual, const EncodeContext& moment, Bytes wire,
                   Buffer decoded);

  const bool on_device_;
  Scratch sum_, decoded_;
  std::vector<std::unique_ptr<Payloads>> helpers_;
};

}  // namespace pycoll::codec

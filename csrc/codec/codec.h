// A codec compresses arrays of float32. Encoders know their parameters; decoders need the header alone.
//
// The same input, residual and EncodeContext give the same bytes on every instruction set and on CUDA.
#pragma once
#include <cstdint>
#include <memory>
#include <span>
#include <string>

#include "codec/wire.h"
#include "kernels/quantize.h"

namespace pycoll::codec {

// The inputs of an encoding besides its arrays. The first three make up the Philox counter of random numbers.
struct EncodeContext {
  uint64_t step = 0;    // number of the operation
  uint32_t stream = 0;  // the rank, where ranks must differ
  uint64_t index = 0;   // the position of the first element in the whole array
  kernels::FeedbackRule rule{};
};

// The allreduce that suits a codec: a row of the table in algo/registry.cc. The last three read the parameters of the
// class that they are named after, so no other codec may name them.
enum class Allreduce : uint8_t { two_shot, coarse, tiles, top_k, random_k, shared_scale };

// What algorithms need to know of a codec. The defaults describe a quantizer, which encodes every element.
struct Properties {
  // It sends only some elements, so the sum of two payloads is longer than either.
  bool is_sparse = false;
  // It selects among all elements that it is given, so a chunk must not be cut into segments. A payload may be shorter
  // than most_bytes(). Its header has the number of entries as `parameter`, or is that of an identity.
  bool selects_globally = false;
  // The elements and the encoded bytes of a tile, if the codec selects inside tiles. Otherwise both are 0.
  size_t tile = 0, tile_bytes = 0;
  // encode() works without the other ranks.
  bool encodes_alone = true;
  // The bytes of an entry if a dense allreduce can sum entries without decoding them. It is 0 if payloads are decoded
  // first.
  size_t summed_width = 0;
  Allreduce allreduce = Allreduce::two_shot;
};

class Codec {
 public:
  virtual ~Codec() = default;
  virtual CodecId id() const = 0;
  virtual Properties properties() const { return {}; }
  // Returns how many of `count` elements the codec sends.
  virtual size_t entries(size_t count) const { return count; }
  // Returns a description such as "int8 block 256", for error messages and for comparing the ranks' codecs. Two are
  // equal exactly if the parameters are.
  virtual std::string describe() const = 0;
  // Returns the most bytes of header and payload that `count` elements need.
  virtual size_t most_bytes(size_t count) const = 0;
  // Returns most_bytes() for time estimates. It also works for a codec that has no payload of its own.
  size_t estimated_bytes(size_t count) const {
    const Properties own = properties();
    return own.encodes_alone ? most_bytes(count) : entries(count) * own.summed_width;
  }
  // Encodes `in` plus the residual, if there is one, into `wire`, and returns the bytes of header and payload. The
  // residual becomes the encoding error. `residual` is null or as long as `in`, and `wire` has most_bytes().
  virtual size_t encode(std::span<const float> in, float* residual, const EncodeContext& moment, Bytes wire) const = 0;
  // Calls encode(), and writes the decoded payload to `decoded`, which may be `in`. Some encoders get that for free.
  virtual size_t round_trip(std::span<const float> in, float* residual, const EncodeContext& moment, Bytes wire,
                            float* decoded) const;
};

// The functions that read the payloads of one CodecId: a row of the table in check.cc. All may raise TransportError.
struct Decoder {
  using Decode = void (*)(std::span<float>, const WireHeader&, ConstBytes payload, const std::string& source);
  // Returns the payload length that the header implies. It is null if the length depends on the payload, and `check`
  // must then verify it.
  size_t (*bytes)(const WireHeader&, const std::string& source);
  void (*check)(const WireHeader&, ConstBytes payload, const std::string& source);
  Decode into, add;
  bool has_value_format = true;  // header.format is a ValueFormat
  // A quantizer has these two in place of `into` and `add`. They implement the methods of WireReader.
  void (*decode_range)(kernels::Store, float* out, Range, const WireHeader&, ConstBytes payload) = nullptr;
  bool (*is_zero)(Range, const WireHeader&, ConstBytes payload) = nullptr;
};
// Returns one more than the highest CodecId.
size_t codec_count();
// Whether a range of this codec's payloads can be decoded by itself.
bool has_ranges(CodecId id);

// Validates a wire of `count` elements, and returns its header. Raises TransportError if the wire is truncated,
// corrupted or of another kind. `source` says where it came from, as in "from rank 3". Bytes behind the payload are
// ignored. A valid header agrees with the payload's length, so it is safe to size allocations by it.
WireHeader check(ConstBytes wire, size_t count, const std::string& source);

// Runs the part of check() that does not read the payload. `wire_bytes` counts the header and all that follows it.
void check_header(const WireHeader& header, size_t wire_bytes, size_t count, const std::string& source);

// Decodes a wire that has passed check(), or that this rank has written.
class WireReader {
 public:
  explicit WireReader(ConstBytes wire);

  // Whether all elements of the range decode to +0. This and the next method need has_ranges(), and a range that
  // consists of whole blocks of kernels::for_blocks().
  bool is_zero(Range range) const { return decoder_.is_zero(range, header_, payload_); }
  // Decodes a range into `out`, which holds only that range.
  void decode(kernels::Store store, float* out, Range range) const {
    decoder_.decode_range(store, out, range, header_, payload_);
  }
  // Decodes all elements of any wire. Store::into does not write a quantizer's zeros over zeros.
  void decode(kernels::Store store, std::span<float> out, const std::string& source) const;

 private:
  WireHeader header_;
  ConstBytes payload_;
  const Decoder& decoder_;
};

// Decode a wire into `out`, or add it to `acc`. Both raise as check() does, before anything is written.
void decode_into(std::span<float> out, ConstBytes wire, const std::string& source);
void decode_add(std::span<float> acc, ConstBytes wire, const std::string& source);

}  // namespace pycoll::codec

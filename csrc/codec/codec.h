// A codec compresses arrays of float32. Encoders know their parameters; decoders need the header alone.
//
// The same input, residual and Moment give the same bytes on every instruction set and on CUDA.
#pragma once
#include <cstdint>
#include <memory>
#include <span>
#include <string>

#include "codec/wire.h"
#include "kernels/quantize.h"

namespace pycoll::codec {

// What an encoding depends on beside its arrays. The first three make up the Philox counter of random numbers.
struct Moment {
  uint64_t step = 0;    // number of the operation
  uint32_t stream = 0;  // the rank, where ranks must differ
  uint64_t index = 0;   // of the first element, in the whole array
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
  // It selects inside tiles of so many elements, each of which takes `tile_bytes`. 0: it does not.
  size_t tile = 0, tile_bytes = 0;
  // encode() works without the other ranks.
  bool encodes_alone = true;
  // A dense allreduce sums its entries without decoding them, each of so many bytes. 0: payloads are decoded first.
  size_t summed_width = 0;
  Allreduce allreduce = Allreduce::two_shot;
};

class Codec {
 public:
  virtual ~Codec() = default;
  virtual CodecId id() const = 0;
  virtual Properties properties() const { return {}; }
  // How many of `count` elements it sends.
  virtual size_t entries(size_t count) const { return count; }
  // For messages and for agreement between ranks: equal if and only if the parameters are. "int8 block 256".
  virtual std::string describe() const = 0;
  // Bytes of header and payload that `count` elements need at most.
  virtual size_t most_bytes(size_t count) const = 0;
  // The same for estimates of time. It also answers for a codec that has no payload of its own.
  size_t estimated_bytes(size_t count) const {
    const Properties own = properties();
    return own.encodes_alone ? most_bytes(count) : entries(count) * own.summed_width;
  }
  // Writes header and payload of `in`, or of in + residual where there is a residual, which then becomes what the
  // payload does not carry. `residual` is null or as long as `in`; `wire` has most_bytes(). Returns the bytes written.
  virtual size_t encode(std::span<const float> in, float* residual, const Moment& moment, Bytes wire) const = 0;
  // The same, and `decoded`, which may be `in`, becomes what the payload says. Some encoders know that already.
  virtual size_t round_trip(std::span<const float> in, float* residual, const Moment& moment, Bytes wire,
                            float* decoded) const;
};

// How the payloads of one CodecId are read: a row of the table in check.cc. All functions may raise TransportError.
struct Decoder {
  using Decode = void (*)(std::span<float>, const WireHeader&, ConstBytes payload, const std::string& source);
  // The length that the header implies. Null if it depends on the payload, so that `check` has to verify it.
  size_t (*bytes)(const WireHeader&, const std::string& source);
  void (*check)(const WireHeader&, ConstBytes payload, const std::string& source);
  Decode into, add;
  bool has_value_format = true;  // header.format is a ValueFormat
  // A quantizer has these two in place of `into` and `add`. They are those of WireReader.
  void (*decode_range)(kernels::Store, float* out, Range, const WireHeader&, ConstBytes payload) = nullptr;
  bool (*is_zero)(Range, const WireHeader&, ConstBytes payload) = nullptr;
};
// One more than the highest CodecId.
size_t codec_count();
// Whether a range of its payloads can be read by itself.
bool has_ranges(CodecId id);

// The header of a wire that holds `count` elements. Raises TransportError if the wire is cut off, corrupted, or of
// something else; `source` says where it came from: "from rank 3". What lies behind the payload is not looked at.
// A header that passes agrees with the payload's length, so memory may be allocated by what it says.
WireHeader check(ConstBytes wire, size_t count, const std::string& source);

// The part of check() that does not look at the payload. `wire_bytes`: of the header and what lies behind it.
void check_header(const WireHeader& header, size_t wire_bytes, size_t count, const std::string& source);

// Reads a wire that has passed check(), or has not travelled.
class WireReader {
 public:
  explicit WireReader(ConstBytes wire);

  // These two need has_ranges(), and a range that consists of kernels::for_blocks().
  // True only if all elements of the range decode to +0.
  bool is_zero(Range range) const { return decoder_.is_zero(range, header_, payload_); }
  // `out` has that range alone.
  void decode(kernels::Store store, float* out, Range range) const {
    decoder_.decode_range(store, out, range, header_, payload_);
  }
  // All elements of any wire. Store::into does not write a quantizer's zeros over zeros.
  void decode(kernels::Store store, std::span<float> out, const std::string& source) const;

 private:
  WireHeader header_;
  ConstBytes payload_;
  const Decoder& decoder_;
};

// out = what the wire says; acc += what the wire says. Raise as check() does, before anything is written.
void decode_into(std::span<float> out, ConstBytes wire, const std::string& source);
void decode_add(std::span<float> acc, ConstBytes wire, const std::string& source);

}  // namespace pycoll::codec

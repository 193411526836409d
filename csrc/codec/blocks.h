// Codecs that encode every element in the same number of bits: plain f32, 16-bit floats, and the grids of
// kernels/quantize.h with a scale for each block.
#pragma once
#include <cstdint>
#include <memory>
#include <span>

#include "codec/codec.h"

namespace pycoll::codec {

struct Blocks {
  ValueFormat format = ValueFormat::int8;
  uint32_t block = 256;     // elements per scale: a power of two from 32 to 4096; unused by f32, f16 and bf16
  bool stochastic = false;  // int8 and int4 only
  uint64_t seed = 0;        // for stochastic rounding
};

class Dense : public Codec {
 public:
  virtual Blocks parameters() const = 0;
};

// Creates the identity, cast, int8, int4, fp8 or sign codec that the format names. Raises InvalidArgument.
std::unique_ptr<Dense> make(const Blocks& blocks);

// The rest implements codec.h's check() and decoders for these codecs. A payload is as long as its header says.

// Returns the length that the payload must have. Raises TransportError if codec, format and block do not match.
size_t blocks_bytes(const WireHeader& header, const std::string& source);
// Raises TransportError if a scale is one that no encoder writes.
void check_scales(const WireHeader& header, ConstBytes payload, const std::string& source);
void decode_blocks(kernels::Store store, float* out, Range range, const WireHeader& header, ConstBytes payload);
bool has_zero_blocks(Range range, const WireHeader& header, ConstBytes payload);

}  // namespace pycoll::codec

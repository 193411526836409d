// The codec of kernels/elias.h. Payloads are as long as most_bytes().
//
// header.format is 0, and header.parameter is the number of 32-bit words in the record of a whole block.
#pragma once
#include "codec/codec.h"
#include "kernels/elias.h"

namespace pycoll::codec {

class Elias final : public Codec {
 public:
  // `bits` is the payload's size per element, rounded to a multiple of 1/128. Raises InvalidArgument.
  explicit Elias(double bits);

  CodecId id() const override { return CodecId::elias; }
  Properties properties() const override { return {.allreduce = Allreduce::coarse}; }
  std::string describe() const override;
  size_t most_bytes(size_t count) const override { return sizeof(WireHeader) + layout(count).bytes(); }
  size_t encode(std::span<const float> in, float* residual, const EncodeContext& moment, Bytes wire) const override {
    return round_trip(in, residual, moment, wire, nullptr);
  }
  size_t round_trip(std::span<const float> in, float* residual, const EncodeContext& moment, Bytes wire,
                    float* decoded) const override;

  kernels::EliasLayout layout(size_t count) const { return {words_, count}; }
  // Returns the header without its checksum.
  WireHeader header(size_t count) const;

 private:
  uint32_t words_;
};

// The rest implements codec.h's check() and decoders for this codec. All functions raise TransportError.

kernels::EliasLayout elias_layout(const WireHeader& header, const std::string& source);
// Validates the records of a payload that is as long as its layout.
void check_elias_records(const WireHeader& header, ConstBytes payload, const std::string& source);

}  // namespace pycoll::codec

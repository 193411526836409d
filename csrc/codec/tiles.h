// The codecs of kernels/tiles.h: the largest elements of each tile, and int2. Payloads are as long as most_bytes().
//
// header.format is the bits of a value. header.parameter is the block of int2; of tiles, 65536 * tile + its entries.
#pragma once
#include <memory>

#include "codec/codec.h"
#include "codec/sparsity.h"
#include "kernels/tiles.h"

namespace pycoll::codec {

class Tiled final : public Codec {
 public:
  // Create the two codecs, or raise InvalidArgument. `sparsity` applies to each tile. `width` is the bits of a value:
  // 2, 4, 8, 16 or 32.
  static std::unique_ptr<Tiled> top_k(Sparsity sparsity, uint32_t tile, uint32_t width);
  static std::unique_ptr<Tiled> int2(uint32_t block);

  CodecId id() const override { return tiling_.entries ? CodecId::tiles : CodecId::int2; }
  Properties properties() const override {
    if (!tiling_.entries) return {};
    return {
        .is_sparse = true, .tile = tiling_.tile, .tile_bytes = layout(0).whole.bytes, .allreduce = Allreduce::tiles};
  }
  size_t entries(size_t count) const override { return layout(count).entries(); }
  std::string describe() const override;
  size_t most_bytes(size_t count) const override { return sizeof(WireHeader) + layout(count).bytes(); }
  size_t encode(std::span<const float> in, float* residual, const EncodeContext& moment, Bytes wire) const override;

  const kernels::Tiling& tiling() const { return tiling_; }
  kernels::TileLayout layout(size_t count) const { return {tiling_, count}; }
  // Returns the header without its checksum.
  WireHeader header(size_t count) const;

 private:
  explicit Tiled(const kernels::Tiling& tiling) : tiling_(tiling) {}
  const kernels::Tiling tiling_;
};

// The rest implements codec.h's check() and decoders for these codecs. Invalid payloads raise TransportError.

inline bool is_tiled(const WireHeader& header) {
  return CodecId(header.codec) == CodecId::tiles || CodecId(header.codec) == CodecId::int2;
}
kernels::TileLayout tile_layout(const WireHeader& header, const std::string& source);
// Validates the records of a payload that is as long as its layout.
void check_records(const WireHeader& header, ConstBytes payload, const std::string& source);

}  // namespace pycoll::codec

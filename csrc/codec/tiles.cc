#include "codec/tiles.h"

#include <bit>

#include "core/error.h"
#include "kernels/checksum.h"

namespace pycoll::codec {
namespace {

using kernels::kLeastBlock, kernels::kLeastTile, kernels::kMostTile;

bool is_tile(uint32_t tile, uint32_t least) {
  return std::has_single_bit(tile) && tile >= least && tile <= kMostTile;
}
bool is_width(uint32_t width) {
  return std::has_single_bit(width) && width >= 2 && width <= 32;
}

}  // namespace

std::unique_ptr<Tiled> Tiled::top_k(Sparsity sparsity, uint32_t tile, uint32_t width) {
  sparsity.check("TileTopK");
  PYCOLL_CHECK(is_tile(tile, kLeastTile), "TileTopK: tile is ", tile, ", wanted a power of two from ", kLeastTile,
               " to ", kMostTile);
  PYCOLL_CHECK(sparsity.k <= tile, "TileTopK: k is ", sparsity.k, ", wanted at most the ", tile, " elements of a tile");
  PYCOLL_CHECK(is_width(width), "TileTopK: values of ", width, " bits, wanted 2, 4, 8, 16 or 32");
  return std::unique_ptr<Tiled>(new Tiled({tile, uint32_t(sparsity.of(tile)), width}));
}

std::unique_ptr<Tiled> Tiled::int2(uint32_t block) {
  PYCOLL_CHECK(is_tile(block, kLeastBlock), "codec int2: block is ", block, ", wanted a power of two from ",
               kLeastBlock, " to ", kMostTile);
  return std::unique_ptr<Tiled>(new Tiled({block, 0, 2}));
}

std::string Tiled::describe() const {
  if (!tiling_.entries) return concat("int2 block ", tiling_.tile);
  const char* const kind = tiling_.width == 32 ? " f" : tiling_.width == 16 ? " bf" : " int";
  return concat("tiles k ", tiling_.entries, " of ", tiling_.tile, kind, tiling_.width);
}

WireHeader Tiled::header(size_t count) const {
  return {.codec = uint8_t(id()),
          .format = uint8_t(tiling_.width),
          .count = count,
          .bytes = layout(count).bytes(),
          .parameter = tiling_.entries ? tiling_.tile << 16 | tiling_.entries : tiling_.tile};
}

size_t Tiled::encode(std::span<const float> in, float* residual, const EncodeContext& moment, Bytes wire) const {
  const WireHeader front = header(in.size());
  const Bytes payload = wire.subspan(sizeof(WireHeader), front.bytes);
  kernels::encode_tiles(layout(in.size()), in.data(), residual, payload.data(), moment.rule);
  return seal(wire, front, kernels::checksum(payload));
}

#define PYCOLL_WANT(condition, ...) PYCOLL_CHECK_AS(TransportError, condition, "payload ", source, ": ", __VA_ARGS__)

kernels::TileLayout tile_layout(const WireHeader& header, const std::string& source) {
  const uint32_t width = header.format;
  if (CodecId(header.codec) == CodecId::int2) {
    PYCOLL_WANT(width == 2, "int2 with values of ", width, " bits");
    PYCOLL_WANT(is_tile(header.parameter, kLeastBlock), "int2 in blocks of ", header.parameter,
                ", wanted a power of two from ", kLeastBlock, " to ", kMostTile);
    return {{header.parameter, 0, width}, header.count};
  }
  const uint32_t tile = header.parameter >> 16, entries = header.parameter & 0xffff;
  PYCOLL_WANT(is_width(width), "tiles with values of ", width, " bits, wanted 2, 4, 8, 16 or 32");
  PYCOLL_WANT(is_tile(tile, kLeastTile), "tiles of ", tile, " elements, wanted a power of two from ", kLeastTile,
              " to ", kMostTile);
  PYCOLL_WANT(entries >= 1 && entries <= tile, entries, " entries in a tile, wanted 1 to ", tile);
  return {{tile, entries, width}, header.count};
}

void check_records(const WireHeader& header, ConstBytes payload, const std::string& source) {
  constexpr const char* faults[] = {"", "has a scale that is neither a number from 0 on nor NaN",
                                    "has more positions than entries", "has positions that do not ascend",
                                    "has a position behind its end"};
  const kernels::TileFault fault = kernels::check_tiles(tile_layout(header, source), payload.data());
  PYCOLL_WANT(!fault.kind, CodecId(header.codec) == CodecId::int2 ? "block " : "tile ", fault.tile, " ",
              faults[fault.kind]);
}

#undef PYCOLL_WANT

}  // namespace pycoll::codec

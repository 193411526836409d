// The checks that precede any decoding: first each field of the header, then the payload's checksum.
#include <cstring>

#include "codec/blocks.h"
#include "codec/codec.h"
#include "codec/elias.h"
#include "codec/entries.h"
#include "codec/randomk.h"
#include "codec/sparse.h"
#include "codec/tiles.h"
#include "core/dry_run.h"
#include "core/error.h"
#include "kernels/checksum.h"
#include "kernels/zeros.h"

namespace pycoll::codec {
namespace {

constexpr uint64_t kMostCount = uint64_t(1) << 56;  // Below this, no byte count overflows.

template <kernels::Store store>
void from_tiles(std::span<float> out, const WireHeader& header, ConstBytes payload, const std::string& source) {
  kernels::decode_tiles(store, tile_layout(header, source), out.data(), payload.data());
}
size_t bytes_of_tiles(const WireHeader& header, const std::string& source) {
  return tile_layout(header, source).bytes();
}

void decode_int2(kernels::Store store, float* out, Range range, const WireHeader& header, ConstBytes payload) {
  const kernels::TileLayout layout = tile_layout(header, {});
  kernels::decode_tiles(store, layout.of(range.count), out, payload.data() + layout.of(range.begin).record_bytes());
}
bool is_zero_int2(Range range, const WireHeader& header, ConstBytes payload) {
  const kernels::TileLayout layout = tile_layout(header, {});
  return kernels::is_zero(
      payload.subspan(layout.of(range.begin).record_bytes(), layout.of(range.count).record_bytes()));
}

void decode_records(kernels::Store store, float* out, Range range, const WireHeader& header, ConstBytes payload) {
  const kernels::EliasLayout layout = elias_layout(header, {});
  kernels::decode_elias(store, layout.of(range.count), out, payload.data() + layout.of(range.begin).bytes());
}
bool is_zero_elias(Range range, const WireHeader& header, ConstBytes payload) {
  const kernels::EliasLayout layout = elias_layout(header, {});
  return kernels::is_zero(payload.subspan(layout.of(range.begin).bytes(), layout.of(range.count).bytes()));
}
size_t bytes_of_elias(const WireHeader& header, const std::string& source) {
  return elias_layout(header, source).bytes();
}

constexpr Decoder kEliasDecoder{bytes_of_elias, check_elias_records, {}, {}, false, decode_records, is_zero_elias};
constexpr Decoder kBlockDecoder{blocks_bytes, check_scales, {}, {}, true, decode_blocks, has_zero_blocks};
constexpr Decoder kInt2Decoder{bytes_of_tiles, check_records, {}, {}, false, decode_int2, is_zero_int2};
constexpr Decoder kTileDecoder{bytes_of_tiles, check_records, from_tiles<kernels::Store::into>,
                               from_tiles<kernels::Store::add>, false};

// The decoders, indexed by CodecId. A new row goes at the end, because payloads carry the number.
constexpr Decoder kDecoders[] = {
    kBlockDecoder,                                            // identity
    kBlockDecoder,                                            // cast
    kBlockDecoder,                                            // int8
    kBlockDecoder,                                            // int4
    kBlockDecoder,                                            // fp8
    kBlockDecoder,                                            // sign
    {nullptr, check_sparse_length, sparse_into, sparse_add},  // topk
    {nullptr, check_random_length, random_into, random_add},  // randomk
    kInt2Decoder,                                             // int2
    kTileDecoder,                                             // tiles
    kEliasDecoder,                                            // elias
};

}  // namespace

size_t codec_count() {
  return std::size(kDecoders);
}

bool has_ranges(CodecId id) {
  return kDecoders[size_t(id)].decode_range;
}

#define PYCOLL_WANT(condition, ...) PYCOLL_CHECK_AS(TransportError, condition, "payload ", source, ": ", __VA_ARGS__)

void check_header(const WireHeader& header, size_t wire_bytes, size_t count, const std::string& source) {
  PYCOLL_WANT(header.magic == kMagic, "magic is ", header.magic, ", wanted ", kMagic);
  PYCOLL_WANT(header.version == kVersion, "version ", int(header.version), ", this build reads ", int(kVersion));
  PYCOLL_WANT(header.codec < codec_count(), "unknown codec ", int(header.codec));
  const Decoder& decoder = kDecoders[header.codec];
  PYCOLL_WANT(!decoder.has_value_format || header.format < kValueFormats, "unknown format ", int(header.format));
  PYCOLL_WANT(header.reserved == 0, "reserved byte is ", int(header.reserved), ", wanted 0");
  PYCOLL_WANT(header.count == count, "holds ", header.count, " elements, wanted ", count);
  PYCOLL_WANT(count <= kMostCount, "claims ", count, " elements, which no memory holds");
  if (decoder.bytes) {
    const size_t bytes = decoder.bytes(header, source);
    PYCOLL_WANT(header.bytes == bytes, "of ", header.bytes, " bytes, wanted ", bytes, " for ", count, " elements");
  }
  const size_t there = wire_bytes - sizeof(header);
  PYCOLL_WANT(header.bytes <= there, "cut off, ", there, " of ", header.bytes, " bytes");
}

WireHeader check(ConstBytes wire, size_t count, const std::string& source) {
  WireHeader header;
  PYCOLL_WANT(wire.size() >= sizeof(header), "cut off in the header, ", wire.size(), " of ", sizeof(header), " bytes");
  std::memcpy(&header, wire.data(), sizeof(header));
  check_header(header, wire.size(), count, source);
  const ConstBytes payload = payload_of(header, wire);
  const uint32_t computed = check_of(header, kernels::checksum(payload));
  PYCOLL_WANT(header.check == computed, "corrupted, checksum is ", computed, ", header says ", header.check);
  kDecoders[header.codec].check(header, payload, source);
  return header;
}

#undef PYCOLL_WANT

WireReader::WireReader(ConstBytes wire)
    : header_(header_of(wire)), payload_(payload_of(header_, wire)), decoder_(kDecoders[header_.codec]) {}

// Adding a zero is no no-op, because it turns -0 into +0.
void WireReader::decode(kernels::Store store, std::span<float> out, const std::string& source) const {
  const bool adds = store == kernels::Store::add;
  if (!decoder_.decode_range) return (adds ? decoder_.add : decoder_.into)(out, header_, payload_, source);
  for_parallel_slices(out.size(), [&](Range slice) {
    kernels::for_runs_of_values(
        slice, [&](Range block) { return is_zero(block) && (!adds || kernels::is_zero(out.data(), block)); },
        [&](Range run) { decode(store, out.data() + run.begin, run); },
        [&](Range block) { adds ? void() : kernels::clear(out.data() + block.begin, block.count); });
  });
}

size_t Codec::round_trip(std::span<const float> in, float* residual, const EncodeContext& moment, Bytes wire,
                         float* decoded) const {
  const size_t bytes = encode(in, residual, moment, wire);
  WireReader(wire).decode(kernels::Store::into, {decoded, in.size()}, "of this rank");
  return bytes;
}

void decode_into(std::span<float> out, ConstBytes wire, const std::string& source) {
  if (DryRun::skips(Task::decode, out.size())) return;
  check(wire, out.size(), source);
  WireReader(wire).decode(kernels::Store::into, out, source);
}

void decode_add(std::span<float> acc, ConstBytes wire, const std::string& source) {
  if (DryRun::skips(Task::decode_add, acc.size())) return;
  check(wire, acc.size(), source);
  WireReader(wire).decode(kernels::Store::add, acc, source);
}

}  // namespace pycoll::codec

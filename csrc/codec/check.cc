// The checks before any decoding: each field of the header is compared with what it must be, then the payload with its
// checksum.
#include <cstring>

#include "codec/blocks.h"
#include "codec/codec.h"
#include "codec/randomk.h"
#include "codec/sparse.h"
#include "codec/tiles.h"
#include "core/dry_run.h"
#include "core/error.h"
#include "kernels/checksum.h"

namespace pycoll::codec {
namespace {

constexpr uint64_t kMostCount = uint64_t(1) << 56;  // so that no number of bytes overflows

bool is_sparse(const WireHeader& header) {
  return CodecId(header.codec) == CodecId::topk || CodecId(header.codec) == CodecId::randomk;
}

}  // namespace

#define PYCOLL_WANT(condition, ...) PYCOLL_CHECK_AS(TransportError, condition, "payload ", source, ": ", __VA_ARGS__)

void check_header(const WireHeader& header, size_t wire_bytes, size_t count, const std::string& source) {
  PYCOLL_WANT(header.magic == kMagic, "magic is ", header.magic, ", wanted ", kMagic);
  PYCOLL_WANT(header.version == kVersion, "version ", int(header.version), ", this build reads ", int(kVersion));
  PYCOLL_WANT(header.codec < kCodecs, "unknown codec ", int(header.codec));
  PYCOLL_WANT(is_tiled(header) || header.format < kValueFormats, "unknown format ", int(header.format));
  PYCOLL_WANT(header.reserved == 0, "reserved byte is ", int(header.reserved), ", wanted 0");
  PYCOLL_WANT(header.count == count, "holds ", header.count, " elements, wanted ", count);
  PYCOLL_WANT(count <= kMostCount, "claims ", count, " elements, which no memory holds");
  if (!is_sparse(header)) {
    const size_t bytes = is_tiled(header) ? tile_layout(header, source).bytes() : blocks_bytes(header, source);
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
  switch (CodecId(header.codec)) {
    case CodecId::topk: check_sparse_length(header, payload, source); break;
    case CodecId::randomk: check_random_length(header, payload, source); break;
    case CodecId::int2:
    case CodecId::tiles: check_records(header, payload, source); break;
    default: check_scales(header, payload, source);
  }
  return header;
}

#undef PYCOLL_WANT

void decode_into(std::span<float> out, ConstBytes wire, const std::string& source) {
  if (DryRun::skips(Task::decode, out.size())) return;
  const WireHeader header = check(wire, out.size(), source);
  const ConstBytes payload = payload_of(header, wire);
  switch (CodecId(header.codec)) {
    case CodecId::topk: return sparse_into(out, header, payload, source);
    case CodecId::randomk: return random_into(out, header, payload, source);
    case CodecId::int2:
    case CodecId::tiles:
      return kernels::decode_tiles(kernels::Store::into, tile_layout(header, source), out.data(), payload.data());
    default: return blocks_into(out, header, payload);
  }
}

void decode_add(std::span<float> acc, ConstBytes wire, const std::string& source) {
  if (DryRun::skips(Task::decode_add, acc.size())) return;
  const WireHeader header = check(wire, acc.size(), source);
  const ConstBytes payload = payload_of(header, wire);
  switch (CodecId(header.codec)) {
    case CodecId::topk: return sparse_add(acc, header, payload, source);
    case CodecId::randomk: return random_add(acc, header, payload, source);
    case CodecId::int2:
    case CodecId::tiles:
      return kernels::decode_tiles(kernels::Store::add, tile_layout(header, source), acc.data(), payload.data());
    default: return blocks_add(acc, header, payload);
  }
}

}  // namespace pycoll::codec

// The header in front of every payload. docs/internals/wire.md says what each byte means.
#pragma once
#include <cstdint>

#include "core/bytes.h"
#include "kernels/values.h"

namespace pycoll::codec {

// The place of a decoder in the table of check.cc. A codec needs an enumerator only if other files refer to it.
enum class CodecId : uint8_t { identity, cast, int8, int4, fp8, sign, topk, randomk, int2, tiles, elias };

using kernels::kValueFormats;
using kernels::ValueFormat;  // the format of a payload's numbers

inline constexpr uint32_t kMagic = 0x57594350;  // "PCYW" in memory
inline constexpr uint8_t kVersion = 1;

struct WireHeader {
  uint32_t magic = kMagic;
  uint8_t version = kVersion;
  uint8_t codec = 0;       // CodecId
  uint8_t format = 0;      // a ValueFormat; for int2 and tiles, the bits of a value
  uint8_t reserved = 0;    // 0
  uint64_t count = 0;      // elements when decoded
  uint64_t bytes = 0;      // the length of the payload, which follows
  uint32_t parameter = 0;  // elements per block, or the entries of topk and randomk; see also tiles.h and elias.h
  uint32_t check = 0;      // the checksum (kernels/checksum.h) of the payload plus that of this header with check = 0
};
static_assert(sizeof(WireHeader) == 32);

inline ConstBytes payload_of(const WireHeader& header, ConstBytes wire) {
  return wire.subspan(sizeof(WireHeader), header.bytes);
}

// Returns the value of `check` for this header.
uint32_t check_of(WireHeader header, uint32_t payload_checksum);

// Writes `header`, with its check filled in, in front of a payload whose checksum is given. Returns the wire's length.
size_t seal(Bytes wire, WireHeader header, uint32_t payload_checksum);

}  // namespace pycoll::codec

// Sparse payloads: the entries of an array that are not zero, at 2 bytes an index.
//
// A payload is, little-endian:
//   u32 entries of each block of 65536 elements, ceil(count / 65536) of them; zero bytes up to a multiple of 16
//   the values of all entries in order (values.h); zero bytes up to a multiple of 2
//   u16 offset of each entry inside its block, strictly ascending in a block
// Where that would be longer than the array itself, the wire is an identity (f32 of all elements) instead.
#pragma once
#include <cstdint>
#include <span>
#include <string>

#include "codec/values.h"
#include "codec/wire.h"

namespace pycoll::codec {

inline constexpr size_t kSparseBlock = kernels::SparseLayout::kBlock;

// Returns the bytes of header and payload for `entries` entries among `count` elements.
size_t sparse_most_bytes(size_t count, size_t entries, ValueFormat format);

// Encodes the entries of an array's elements [first, first + count), and returns the bytes of header and payload.
// `index` ascends and lies in that range. `wire` has sparse_most_bytes().
size_t sparse_encode(const uint32_t* index, const float* value, size_t entries, uint32_t first, size_t count,
                     ValueFormat format, CodecId id, Bytes wire);
// Replaces each value with its encoding error, or with 0 if that is not finite. `wire` is what sparse_encode() has just
// written of these entries.
void sparse_lost(float* value, size_t entries, ConstBytes wire);

// The following functions read what sparse_encode() wrote, including identities, after the checksum has been verified.
// They raise TransportError, before they write anything, if the payload contradicts itself or the header; `source` says
// where it came from: "from rank 3".

// Checks only the payload's length against the header.
void check_sparse_length(const WireHeader& header, ConstBytes payload, const std::string& source);

// Decode a payload into `out`, with zeros elsewhere, or add it to `acc`. Both arrays have header.count elements.
void sparse_into(std::span<float> out, const WireHeader& header, ConstBytes payload, const std::string& source);
void sparse_add(std::span<float> acc, const WireHeader& header, ConstBytes payload, const std::string& source);

// sparse_entries() extracts a payload's entries, and returns their number. Indices count from `first` of
// sparse_encode(), and an identity yields its elements that are not +0. `index` and `value` need room for sparse_room()
// entries.
size_t sparse_room(const WireHeader& header);
size_t sparse_entries(const WireHeader& header, ConstBytes payload, uint32_t* index, float* value,
                      const std::string& source);

}  // namespace pycoll::codec

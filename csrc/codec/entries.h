// Entries of sparse arrays of f32 in host memory. device_entries.h serves a device's arrays.
#pragma once
#include <cstring>
#include <span>
#include <string>
#include <vector>

#include "codec/topk.h"
#include "core/buffer.h"
#include "core/scratch.h"
#include "kernels/topk.h"

namespace pycoll::codec {

struct EntryList {
  std::vector<uint32_t> index;  // ascending
  std::vector<float> value;

  void push_back(uint32_t at, float x) { index.push_back(at), value.push_back(x); }
};

// Returns the entries that `codec` selects from `in`, or from in + residual, as select_topk and select_near do.
EntryList select(const TopK& codec, ConstBuffer in, Buffer residual, kernels::TopkState& state, Scratch& scratch);
// Merges two lists by adding entries of the same index, and drops sums that are zero.
EntryList sum_of_entries(const EntryList& a, const EntryList& b);

// Adds value[i] * weight to x[index[i]] for each entry.
void add_entries(Buffer x, std::span<const uint32_t> index, std::span<const float> value, float weight);
// Writes the entries to `x`, and zeros elsewhere.
void put_entries(Buffer x, const EntryList& entries);
// Sets NaN and infinities to 0, which a residual would otherwise send again and again. `x` may be on a device.
void drop_non_finite(Buffer x);

// Returns the header of a wire that this rank has written or checked.
inline WireHeader header_of(ConstBytes wire) {
  WireHeader header;
  std::memcpy(&header, wire.data(), sizeof header);
  return header;
}
// Appends the entries of a sparse wire that covers the elements `range`. Raises TransportError as decode_into() does.
void append_entries(EntryList& to, ConstBytes wire, Range range, const std::string& source);

}  // namespace pycoll::codec

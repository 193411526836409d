// Reads and writes the values of sparse payloads: f32, f16, bf16, or int8 and int4 as kernels/quantize.h writes them,
// with one scale for 256 and 128 values respectively.
#pragma once
#include <string>

#include "codec/wire.h"

namespace pycoll::codec {

bool is_value_format(ValueFormat format);
const char* name_of(ValueFormat format);

using kernels::values_bytes;
void write_values(std::byte* to, ValueFormat format, const float* values, size_t count);
// Decodes `count` values. `from` has values_bytes(), and no content makes this fail.
void read_values(float* values, ValueFormat format, const std::byte* from, size_t count);
// Subtracts the encoded values in `from`, which leaves the encoding error, or 0 where that is not finite.
void subtract_values(float* values, ValueFormat format, const std::byte* from, size_t count);

}  // namespace pycoll::codec

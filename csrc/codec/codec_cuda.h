// The operations of codec.h on CUDA memory, with the same bytes. It is compiled into _cuda.
// Arrays and wires are memory of the current device, wires aligned to 4 bytes. Calls are enqueued on the stream. They
// raise InvalidArgument and DeviceError.
#pragma once
#include <optional>
#include <span>
#include <string>

#include "codec/blocks.h"
#include "kernels/device/wire_cuda.h"

namespace pycoll::codec::cuda {

using kernels::cuda::Stream;

// Runs Codec::encode with the default FeedbackRule. `wire` has most_bytes(). Returns the wire's length, or nothing for
// an approximate TopK, whose length only its header has.
std::optional<size_t> encode(const Codec& codec, std::span<const float> in, float* residual,
                             const EncodeContext& moment, Bytes wire, Stream stream);

// Returns a wire's header, unchecked, after waiting for the stream. Raises TransportError if the wire is shorter.
WireHeader header_of(ConstBytes wire, Stream stream);

// Validates a wire as codec::check() does, and returns its number of elements.
size_t check(ConstBytes wire, Stream stream);

// Decode as the functions of codec.h do. They wait until the wire is checked, but not until the result is written.
void decode_into(std::span<float> out, ConstBytes wire, Stream stream);
void decode_add(std::span<float> acc, ConstBytes wire, Stream stream);

// Decodes or adds a wire. Its errors name the `source`, as in "from rank 3".
void decode(kernels::Store store, std::span<float> out, ConstBytes wire, const std::string& source, Stream stream);

}  // namespace pycoll::codec::cuda

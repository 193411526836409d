// codec.h in the memory of a CUDA device: the same bytes. Compiled into _cuda.
//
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

// What Codec::encode does with the default FeedbackRule; `wire` has most_bytes(). Returns the bytes of the wire, or
// nothing where only its header knows: of TopK not exact.
std::optional<size_t> encode(const Codec& codec, std::span<const float> in, float* residual, const Moment& moment,
                             Bytes wire, Stream stream);

// The header that a wire begins with, unchecked. Waits for the stream. Raises TransportError if the wire is shorter.
WireHeader header_of(ConstBytes wire, Stream stream);

// As check() of codec.h. Returns the elements that the wire holds.
size_t check(ConstBytes wire, Stream stream);

// As those of codec.h. Wait for what is found in the wire, not for what is written.
void decode_into(std::span<float> out, ConstBytes wire, Stream stream);
void decode_add(std::span<float> acc, ConstBytes wire, Stream stream);

// Either of them, with an error that says where the wire came from: "from rank 3".
void decode(kernels::Store store, std::span<float> out, ConstBytes wire, const std::string& source, Stream stream);

}  // namespace pycoll::codec::cuda

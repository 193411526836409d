// The CUDA implementations of the interfaces that collectives with a codec use.
#pragma once
#include "codec/chunk_codecs.h"
#include "codec/device_codec.h"

namespace pycoll::codec {

DeviceCodecs& cuda_codecs();
ChunkCodecs& cuda_chunk_codecs();

}  // namespace pycoll::codec

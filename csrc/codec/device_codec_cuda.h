// What collectives with a codec need of CUDA, by CUDA.
#pragma once
#include "codec/chunk_codecs.h"
#include "codec/device_codec.h"

namespace pycoll::codec {

DeviceCodecs& cuda_codecs();
ChunkCodecs& cuda_chunk_codecs();

}  // namespace pycoll::codec

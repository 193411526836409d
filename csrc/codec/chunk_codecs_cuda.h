// The CUDA implementation of chunk_codecs.h. Compiled into _cuda.
#pragma once
#include "codec/chunk_codecs.h"

namespace pycoll::codec {

ChunkCodecs& cuda_chunk_codecs();

}  // namespace pycoll::codec

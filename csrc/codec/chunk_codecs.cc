#include "codec/chunk_codecs.h"

#include <atomic>

#include "core/error.h"

namespace pycoll::codec {
namespace {

std::atomic<ChunkCodecs*> the_chunk_codecs{nullptr};

}  // namespace

ChunkCodecs& chunk_codecs() {
  ChunkCodecs* const codecs = the_chunk_codecs.load(std::memory_order_acquire);
  PYCOLL_CHECK_AS(DeviceError, codecs, "pycoll has no CUDA kernels here; `pycoll doctor` says how to build them");
  return *codecs;
}

void set_chunk_codecs(ChunkCodecs* codecs) {
  the_chunk_codecs.store(codecs, std::memory_order_release);
}

}  // namespace pycoll::codec

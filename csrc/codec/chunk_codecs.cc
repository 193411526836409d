#include "codec/chunk_codecs.h"

#include <atomic>

namespace pycoll::codec {
namespace {

std::atomic<ChunkCodecs*> the_chunk_codecs{nullptr};

}  // namespace

ChunkCodecs* chunk_codecs() {
  return the_chunk_codecs.load(std::memory_order_acquire);
}

void set_chunk_codecs(ChunkCodecs* codecs) {
  the_chunk_codecs.store(codecs, std::memory_order_release);
}

}  // namespace pycoll::codec

#include "codec/device_codec.h"

#include <atomic>

#include "codec/chunk_codecs.h"
#include "core/error.h"

namespace pycoll::codec {
namespace {

std::atomic<DeviceCodecs*> the_codecs{nullptr};
std::atomic<ChunkCodecs*> the_chunk_codecs{nullptr};

template <class Codecs>
Codecs& loaded_codecs(const std::atomic<Codecs*>& slot) {
  Codecs* const codecs = slot.load(std::memory_order_acquire);
  PYCOLL_CHECK_AS(DeviceError, codecs, "pycoll has no CUDA kernels here; `pycoll doctor` says how to build them");
  return *codecs;
}

}  // namespace

DeviceCodecs& device_codecs() {
  return loaded_codecs(the_codecs);
}

ChunkCodecs& chunk_codecs() {
  return loaded_codecs(the_chunk_codecs);
}

void set_device_codecs(DeviceCodecs* codecs) {
  the_codecs.store(codecs, std::memory_order_release);
}

void set_chunk_codecs(ChunkCodecs* codecs) {
  the_chunk_codecs.store(codecs, std::memory_order_release);
}

}  // namespace pycoll::codec

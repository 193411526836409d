// Launches the bodies of device/elias_body.h, which the tests run on the CPU: for one wire, or for the chunks of all
// ranks at once. Compiled with -fmad=false, and with CUDA's defaults -ftz=false and -prec-div=true.
//
// Not yet run on a GPU: compiled only. Its speed is unmeasured.
#include <cuda_runtime_api.h>

#include "core/error.h"
#include "kernels/device/batch.h"
#include "kernels/device/checksum_body.h"
#include "kernels/device/chunks_cuda.h"
#include "kernels/device/cuda_context.h"
#include "kernels/device/elias_body.h"
#include "kernels/device/elias_cuda.h"

namespace pycoll::kernels::cuda {
namespace {

class EliasChunkCodec final : public ChunkCodec {
 public:
  EliasChunkCodec(uint32_t words, Stream stream) : words_(words), machine_(stream) {}

  size_t payload_bytes(const Chunk& chunk) const override { return layout_of(chunk).bytes(); }
  void encode(const Encoding& what, const Chunks& to) override {
    device::Batch<device::EncodeElias> batch;
    for (const Chunk& chunk : to) {
      float* const residual = what.residual ? what.residual + chunk.begin : nullptr;
      batch.add(layout_of(chunk).blocks(), {layout_of(chunk), floats(what.in) + chunk.begin, residual,
                                            reinterpret_cast<uint32_t*>(chunk.payload), what.rule});
    }
    batch.launch(machine_);
  }
  void decode(Buffer out, const Chunks& from) override {
    device::Batch<device::DecodeElias> batch;
    for (const Chunk& chunk : from)
      batch.add(layout_of(chunk).blocks(), {layout_of(chunk), chunk.payload, floats(out) + chunk.begin, Store::into});
    batch.launch(machine_);
  }
  void sum(const Sum& what, const Chunks& from) override {
    const EliasLayout layout = layout_of(from.of[0]);
    machine_.run(layout.blocks(),
                 device::SumElias{layout, from, floats(what.own), what.residual, floats(what.out), what.divisor});
  }

 private:
  static float* floats(ConstBuffer x) { return reinterpret_cast<float*>(const_cast<std::byte*>(x.data)); }
  EliasLayout layout_of(const Chunk& chunk) const { return {words_, chunk.count}; }

  const uint32_t words_;
  device::Machine machine_;
};

}  // namespace

std::unique_ptr<ChunkCodec> elias_chunk_codec(uint32_t words, Stream stream) {
  return std::make_unique<EliasChunkCodec>(words, stream);
}

void encode_elias(const EliasLayout& layout, const DenseWire& to, const float* in, float* residual, Stream stream) {
  PYCOLL_CHECK(reinterpret_cast<uintptr_t>(to.wire) % 4 == 0, "cuda: got a wire that is not aligned to 4 bytes");
  device::Machine machine(stream);
  machine.run(layout.blocks(),
              device::EncodeElias{layout, in, residual, reinterpret_cast<uint32_t*>(to.wire + sizeof(Header))});
  device::seal(machine, to.wire, layout.bytes(), device::Known{to.header});
}

bool has_faulty_record(const EliasLayout& layout, const std::byte* payload, Stream stream) {
  uint32_t is_faulty;
  const Temporary memory(sizeof is_faulty, stream);
  device::Machine machine(stream);
  machine.zero(memory.data(), sizeof is_faulty);
  machine.run(layout.blocks(), device::CheckElias{layout, payload, reinterpret_cast<uint32_t*>(memory.data())});
  read(&is_faulty, memory.data(), sizeof is_faulty, stream);
  return is_faulty != 0;
}

void decode_elias(Store store, const EliasLayout& layout, float* out, const std::byte* payload, Stream stream) {
  device::Machine(stream).run(layout.blocks(), device::DecodeElias{layout, payload, out, store});
}

}  // namespace pycoll::kernels::cuda

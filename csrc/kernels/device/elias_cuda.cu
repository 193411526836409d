// Launches the bodies of Elias, which the tests run on the CPU: for one wire, or for the chunks of all
// ranks at once. Compiled with -fmad=false, and with CUDA's defaults -ftz=false and -prec-div=true.
//
// Not yet run on a GPU: compiled only. Its speed is unmeasured.
#include <cuda_runtime_api.h>

#include "core/error.h"
#include "kernels/device/batch.h"
#include "kernels/device/checksum_body.h"
#include "kernels/device/chunks_cuda.h"
#include "kernels/device/cuda_context.h"
#include "kernels/device/elias_cuda.h"
#include "kernels/device/elias_decode_body.h"
#include "kernels/device/elias_encode_body.h"

namespace pycoll::kernels::cuda {
namespace {

using device::FloatArray, device::FloatSource;

FloatArray array_of(const float* x, const EliasLayout& layout) {
  return {reinterpret_cast<std::byte*>(const_cast<float*>(x)), layout.count, ValueFormat::f32};
}

class EliasChunkCodec final : public ChunkCodec {
 public:
  EliasChunkCodec(uint32_t words, Stream stream) : words_(words), machine_(stream) {}

  bool is_fused() const override { return true; }
  size_t payload_bytes(const Chunk& chunk) const override { return layout_of(chunk).bytes(); }
  void encode(const Encoding& what, const Chunks& to) override {
    device::Batch<device::EncodeElias> batch;
    for (const Chunk& chunk : to) {
      float* const residual = what.residual ? what.residual + chunk.begin : nullptr;
      const FloatSource from{FloatArray::of(what.in[{chunk.begin, chunk.count}]), residual, what.weight, what.rule};
      batch.add(layout_of(chunk).blocks(), {layout_of(chunk), from, reinterpret_cast<uint32_t*>(chunk.payload)});
    }
    batch.launch(machine_);
  }
  void decode(Buffer out, const Chunks& from) override {
    device::Batch<device::DecodeElias> batch;
    for (const Chunk& chunk : from)
      batch.add(layout_of(chunk).blocks(),
                {layout_of(chunk), chunk.payload, FloatArray::of(out[{chunk.begin, chunk.count}]), Store::into});
    batch.launch(machine_);
  }
  void sum(const Sum& what, const Chunks& from) override {
    const EliasLayout layout = layout_of(from.of[0]);
    const FloatSource own{FloatArray::of(what.own), what.residual, 1};
    machine_.run(layout.blocks(), device::SumElias{layout, from, own, FloatArray::of(what.out), what.divisor});
  }

 private:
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
              device::EncodeElias{
                  layout, {array_of(in, layout), residual, 1}, reinterpret_cast<uint32_t*>(to.wire + sizeof(Header))});
  device::seal(machine, to.wire, layout.bytes(), device::HostHeader{to.header});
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
  device::Machine(stream).run(layout.blocks(), device::DecodeElias{layout, payload, array_of(out, layout), store});
}

}  // namespace pycoll::kernels::cuda

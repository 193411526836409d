// Bodies are device/tile_encode_body.h's and device/tile_decode_body.h's, which the tests run on the CPU. Compiled with
// -fmad=false, and with CUDA's defaults -ftz=false, -prec-div=true and -prec-sqrt=true.
//
// Not yet run on a GPU: compiled only. Its speed is unmeasured.
#include <cuda_runtime_api.h>

#include "core/error.h"
#include "kernels/device/checksum_body.h"
#include "kernels/device/cuda_context.h"
#include "kernels/device/tile_decode_body.h"
#include "kernels/device/tile_encode_body.h"
#include "kernels/device/tiles_cuda.h"

namespace pycoll::kernels::cuda {
namespace {

using device::Machine;

// A block for each tile with positions, else as many as `threads` need.
uint64_t blocks_of(const Machine& machine, const TileLayout& layout, uint64_t threads) {
  return layout.whole.mark_bits ? device::blocks_for_tiles(layout.tiles()) : device::blocks_for(machine, threads);
}

// The faults of a payload, counted in device memory.
class Faults {
 public:
  Faults(const TileLayout& layout, const std::byte* payload, Stream stream) : memory_(sizeof(uint32_t), stream) {
    Machine machine(stream);
    machine.zero(memory_.data(), sizeof(uint32_t));
    machine.run(blocks_of(machine, layout, layout.tiles()), device::CheckTiles{{layout, payload}, count()});
  }
  uint32_t* count() const { return reinterpret_cast<uint32_t*>(memory_.data()); }

 private:
  const Temporary memory_;
};

}  // namespace

void encode_tiles(const TileLayout& layout, const DenseWire& to, const float* in, float* residual, Stream stream) {
  PYCOLL_CHECK(reinterpret_cast<uintptr_t>(to.wire) % 4 == 0, "cuda: got a wire that is not aligned to 4 bytes");
  std::byte* const payload = to.wire + sizeof(Header);
  Machine machine(stream);
  const uint64_t blocks = blocks_of(machine, layout, layout.tiles() * device::kWarp);
  if (layout.whole.mark_bits) {
    machine.run(blocks, device::EncodeTiles{layout, {in, residual}, payload});
  } else {
    machine.run(blocks, device::EncodeInt2{layout, {in, residual}, reinterpret_cast<uint32_t*>(payload)});
  }
  device::seal(machine, to.wire, layout.bytes(), device::Known{to.header});
}

bool has_faulty_tile(const TileLayout& layout, const std::byte* payload, Stream stream) {
  uint32_t faults;
  read(&faults, Faults(layout, payload, stream).count(), sizeof faults, stream);
  return faults > 0;
}

void check_tiles(const TileLayout& layout, const std::byte* payload, Verdict verdict, Stream stream) {
  const Faults faults(layout, payload, stream);
  Machine(stream).run(1, device::NoteFaults{faults.count(), verdict.at, verdict.source});
}

void decode_tiles(Store store, const TileLayout& layout, float* out, const std::byte* payload, Stream stream) {
  Machine machine(stream);
  machine.run(blocks_of(machine, layout, layout.entries()), device::DecodeTiles{{layout, payload}, out, store});
}

}  // namespace pycoll::kernels::cuda

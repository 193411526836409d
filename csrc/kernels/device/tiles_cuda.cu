// Bodies are device/tile_encode_body.h's and device/tile_decode_body.h's, which the tests run on the CPU. Compiled with
// -fmad=false, and with CUDA's defaults -ftz=false, -prec-div=true and -prec-sqrt=true.
//
// Not yet run on a GPU: compiled only. Its speed is unmeasured.
#include <cuda_runtime_api.h>

#include <algorithm>

#include "core/error.h"
#include "kernels/device/checksum_body.h"
#include "kernels/device/cuda_context.h"
#include "kernels/device/tile_decode_body.h"
#include "kernels/device/tile_encode_body.h"
#include "kernels/device/tiles_cuda.h"

namespace pycoll::kernels::cuda {
namespace {

using device::Machine;

// Returns the grid size. A block takes a tile with positions, or kTile elements without.
uint64_t blocks_of(const TileLayout& layout) {
  return layout.whole.mark_bits ? layout.tiles() : (device::elements_of(layout) + device::kTile - 1) / device::kTile;
}

void check_alignment(const TileLayout& layout, const std::byte* payload) {
  PYCOLL_CHECK(layout.whole.mark_bits || reinterpret_cast<uintptr_t>(payload) % 4 == 0,
               "cuda: got a payload that is not aligned to 4 bytes");
}

}  // namespace

void encode_tiles(const TileLayout& layout, const DenseWire& to, const float* in, float* residual, Stream stream) {
  PYCOLL_CHECK(reinterpret_cast<uintptr_t>(to.wire) % 4 == 0, "cuda: got a wire that is not aligned to 4 bytes");
  std::byte* const payload = to.wire + sizeof(Header);
  Machine machine(stream);
  const uint64_t blocks = blocks_of(layout);
  if (layout.whole.mark_bits) {
    machine.run(blocks, device::EncodeTiles{layout, {in, residual}, payload});
  } else {
    machine.run(blocks, device::EncodeInt2{layout, {in, residual}, reinterpret_cast<uint32_t*>(payload)});
  }
  device::seal(machine, to.wire, layout.bytes(), device::HostHeader{to.header});
}

bool has_faulty_tile(const TileLayout& layout, const std::byte* payload, Stream stream) {
  check_alignment(layout, payload);
  uint32_t is_faulty;
  const Temporary memory(sizeof is_faulty, stream);
  Machine machine(stream);
  machine.zero(memory.data(), sizeof is_faulty);
  machine.run(layout.whole.mark_bits ? layout.tiles() : device::blocks_for(machine, layout.tiles()),
              device::CheckTiles{layout, payload, reinterpret_cast<uint32_t*>(memory.data())});
  read(&is_faulty, memory.data(), sizeof is_faulty, stream);
  return is_faulty != 0;
}

void decode_tiles(Store store, const TileLayout& layout, float* out, const std::byte* payload, Stream stream) {
  check_alignment(layout, payload);
  if (layout.whole.mark_bits) {
    Machine(stream).run(blocks_of(layout), device::DecodeTiles{layout, payload, out, store});
  } else {
    Machine(stream).run(blocks_of(layout), device::DecodeInt2{layout, payload, out, store});
  }
}

void sum_tiles(const TileLayout& layout, float* out, std::span<const std::byte* const> payloads, int divisor,
               Stream stream) {
  PYCOLL_CHECK(!payloads.empty() && payloads.size() <= kMostPeers, "cuda: got ", payloads.size(),
               " payloads to add, wanted 1 to ", kMostPeers);
  for (const std::byte* const payload : payloads) check_alignment(layout, payload);
  device::SumTiles sum{layout, {}, uint32_t(payloads.size()), divisor, out};
  std::copy(payloads.begin(), payloads.end(), sum.payload);
  Machine(stream).run(blocks_of(layout), sum);
}

}  // namespace pycoll::kernels::cuda

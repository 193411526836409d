// The body is device/copy_body.h's, which the tests run on the CPU.
//
// Not yet run on a GPU: compiled only. Its speed is unmeasured.
#include "kernels/device/copy_cuda.h"

#include <cuda_runtime_api.h>

#include <algorithm>

#include "core/error.h"
#include "kernels/device/copy_body.h"
#include "kernels/device/cuda_context.h"

namespace pycoll::kernels::cuda {
namespace {

using namespace device;

// The fewest bytes that a thread copies, so that short copies take few blocks.
constexpr uint64_t kThreadBytes = 64;

}  // namespace

void copy_with_peers(const DeviceExchange& exchange, std::span<const DeviceCopy> copies, Stream stream) {
  PYCOLL_CHECK(copies.size() <= DeviceMeeting::kMostRanks, "cuda: got ", copies.size(), " copies, wanted at most ",
               DeviceMeeting::kMostRanks);
  Copies body{exchange, uint32_t(copies.size())};
  std::ranges::copy(copies, body.copy);
  uint64_t most = exchange.shown_bytes;
  for (const DeviceCopy& copy : copies) most = std::max(most, uint64_t(copy.bytes));
  Machine(stream).run(exchange.meeting.grid_for(most / (kThreads * kThreadBytes) + 1), body);
}

}  // namespace pycoll::kernels::cuda

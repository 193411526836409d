// The checks that decoders make before they write anything: that the checksum matches, that scales are valid, and that
// sparse entries ascend within their blocks.
#pragma once
#include "kernels/device/checksum_body.h"
#include "kernels/device/sparse_body.h"

namespace pycoll::kernels::device {
namespace {

// The result of a check, which must be zero before the kernel.
struct PayloadCheckState {
  uint32_t sum;     // the checksum's sum
  uint32_t faults;  // the number of faults, which is below 2^32 as that of elements is
};

// Whether the bits are a valid scale: a finite number from 0 on, or the canonical NaN.
PYCOLL_DEVICE bool is_scale(uint32_t bits) {
  return bits < kInfinity || bits == as<uint32_t>(quiet_nan<float>());
}

// Checksums a payload of `bytes` bytes, and validates the `scales` scales at its start.
template <class C>
PYCOLL_DEVICE void inspect(C& on, const std::byte* payload, uint64_t bytes, uint64_t scales, PayloadCheckState* found) {
  const uint32_t sum = sum_of_block(on, mixed_share(on, payload, bytes));
  if (on.thread() == 0) on.add(&found->sum, sum);
  share(on, scales, [&](uint64_t i) {
    if (!is_scale(reinterpret_cast<const uint32_t*>(payload)[i])) on.add(&found->faults, 1);
  });
}

struct CheckPayload {
  const std::byte* payload;
  uint64_t bytes, scales;
  PayloadCheckState* found;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    inspect(on, payload, bytes, scales, found);
  }
};

// Validates the indices of a sparse payload, with a block of threads for each of its blocks.
struct CheckPlaces {
  SparsePayload payload;
  PayloadCheckState* found;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    const SparseLayout& layout = payload.layout;
    const Span span = entries_of_block(on, payload);
    const bool last = on.block() + 1 == layout.blocks;
    if (span.end > layout.entries || span.end - span.begin > SparseLayout::kBlock ||
        (last && span.end != layout.entries)) {
      if (on.thread() == 0) on.add(&found->faults, 1);
      return;
    }
    const uint16_t* const offsets = payload.offsets();
    for (uint64_t i = span.begin + on.thread(); i < span.end; i += kThreads) {
      const bool ascends = i == span.begin || offsets[i - 1] < offsets[i];
      if (!ascends || offsets[i] >= layout.length(on.block())) on.add(&found->faults, 1);
    }
  }
};

// A payload to check: `bytes` bytes that begin with `scales` scales, or a sparse payload if `sparse` is set.
struct PayloadToCheck {
  const std::byte* payload;
  uint64_t bytes, scales;
  const SparsePayload* sparse;
};
template <class Machine>
void check(Machine& machine, const PayloadToCheck& what, PayloadCheckState* found) {
  const auto blocks = [&](uint64_t threads) {
    const uint64_t wanted = (threads + kThreads - 1) / kThreads, most = machine.fill();
    return wanted < most ? wanted : most;
  };
  machine.zero(reinterpret_cast<std::byte*>(found), sizeof(PayloadCheckState));
  machine.run(blocks((what.bytes + 15) / 16), CheckPayload{what.payload, what.bytes, what.scales, found});
  if (what.sparse) machine.run(what.sparse->layout.blocks, CheckPlaces{*what.sparse, found});
}

}  // namespace
}  // namespace pycoll::kernels::device

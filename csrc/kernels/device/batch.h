// Runs several bodies of one type in a single launch, each with a grid of its own.
#pragma once
#include <algorithm>
#include <memory>

#include "kernels/chunk_codec.h"
#include "kernels/device/phases.h"

namespace pycoll::kernels::device {
namespace {

template <class Body>
class Batch {
 public:
  // Indexed parameters take registers. Left to itself, ptxas spills some to fit one more block.
  static constexpr uint32_t kResidentBlocks = 2;

  void add(uint64_t blocks, const Body& body) {
    std::construct_at(&slots_[size_].body, body);
    blocks_[size_++] = uint32_t(blocks);
  }
  template <class Machine>
  void launch(Machine& machine) const {
    static_assert(sizeof(Batch) <= 4096, "what CUDA 12.0 allows the parameters of a kernel");
    machine.run(uint64_t(size_) * *std::max_element(blocks_, blocks_ + Chunks::kMost), *this);
  }

  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on) const {
    const uint32_t slot = on.block() % size_, block = on.block() / size_;
    if (block >= blocks_[slot]) return;
    Part<C> part(on, block, blocks_[slot]);
    slots_[slot].body(part);
  }

 private:
  // Storage for a body, which needs no default constructor.
  union Slot {
    Slot() : unused{} {}
    char unused[sizeof(Body)];
    Body body;
  };
  Slot slots_[Chunks::kMost];
  uint32_t blocks_[Chunks::kMost] = {}, size_ = 0;
};

}  // namespace
}  // namespace pycoll::kernels::device

// The host's side of the multilevel algorithm: its ranks fill a block with their data, and take their results from it.
// Blocks lie in shared memory, where the network sends from and receives into them. Without that, each rank has its
// own copy, and the ranks exchange messages or read each other's GPUs.
#pragma once
#include <optional>

#include "algo/registry.h"

namespace pycoll::algo {

struct Block {
  // Consecutive elements of the whole array, which have one owner and one rail.
  struct Extent {
    Range range;
    size_t at;  // in the block
    int owner;  // It gives them, or gets their sum. An allreduce has none.
    size_t rail;
  };
  Buffer data;
  std::vector<Extent> extents;  // in the order of the block
  Layout stripes;               // what each of the host's ranks carries between hosts
};

class HostBuffer {
 public:
  // It has room for `count` elements.
  HostBuffer(Kind kind, const Operands& operands, size_t count, DType dtype);

  Buffer memory() const { return memory_; }
  // All of the host's ranks call these in the same order.
  void sum_inputs(const Block& block, Reduction reduction);
  void collect_inputs(const Block& block);
  void distribute(const Block& block);

 private:
  void pack(Buffer to, const Block& block, size_t first) const;
  Range in_own_chunk(const Block::Extent& extent) const;
  bool wants(int rank, const Block::Extent& extent) const;
  void move(ConstBuffer from, int source, Buffer to, int target);
  void finish_moves();

  const Kind kind_;
  const Operands& o_;
  const int rank_;
  const Range host_;
  const size_t place_;  // of this rank on its host
  const std::vector<int> neighbours_;
  SharedMemory* shared_ = nullptr;
  std::optional<Net> devices_;
  Buffer memory_;
  Scratch sums_;
  std::vector<Transport::Ticket> tickets_;
};

}  // namespace pycoll::algo

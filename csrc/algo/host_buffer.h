// The host's side of the multilevel algorithm: its ranks fill a block with their data, and take their results from it.
// Blocks lie in shared memory, where the network sends from and receives into them. Without that, each rank has its
// own copy, and the ranks exchange messages. GPUs write to each other, and keep only their own stripe of each block.
#pragma once
#include <optional>

#include "algo/registry.h"

namespace pycoll::algo {

struct Block {
  // Consecutive elements of the whole array, which have one owner and one rail.
  struct Extent {
    Range range;
    size_t at;  // in the block
    int owner;  // the rank that provides them or gets their sum; an allreduce has none
    size_t rail;
  };
  Buffer data, own;  // `own` is this rank's stripe, the only part that is kept between two calls of a HostBuffer.
  std::vector<Extent> extents;  // in the order of the block
  Layout stripes;               // what each of the host's ranks carries between hosts
};

// Returns the ranks of this rank's host, if they are several and their GPUs reach each other's memory.
std::optional<Net> devices_of_host(const Operands& operands);

// Whether a host's ranks use their shared buffer, which serves one call at a time. If the link is slow and distant,
// they use messages instead, whose cost is then negligible and which let calls overlap.
inline bool shares_host_buffer(LinkSpeed link) {
  constexpr double kFastRate = 128e6;  // bytes a second
  return link.round_trip < kHighRoundTrip || link.rate > kFastRate;
}

class HostBuffer {
 public:
  struct Room {
    size_t blocks, stripes, longest;  // A block has `stripes` stripes of at most `longest` elements.
  };
  HostBuffer(Kind kind, const Operands& operands, Room room, DType dtype);

  // Assigns memory to a block whose stripes are known. `slot` is below Room::blocks.
  void place(Block& block, size_t slot) const;
  // All of the host's ranks call these in the same order.
  void sum_inputs(const Block& block, Reduction reduction);
  void collect_inputs(const Block& block);
  void distribute(const Block& block);

 private:
  void pack(Buffer to, const Block& block, size_t first) const;
  Range in_own_chunk(const Block::Extent& extent) const;
  bool wants(int rank, const Block::Extent& extent) const;
  void exchange_with_owners(const Block& block, bool to_owners);
  void move(ConstBuffer from, int source, Buffer to, int target);
  void finish_moves();

  const Kind kind_;
  const Operands& o_;
  const int rank_;
  const Range host_;
  const size_t place_;  // this rank's index on its host
  const std::vector<int> neighbours_;
  const size_t block_room_, stripe_room_;  // in elements
  SharedMemory* shared_ = nullptr;
  std::optional<Net> devices_;
  Buffer memory_;
  Scratch sums_;
  std::vector<Transport::Ticket> tickets_;
};

}  // namespace pycoll::algo

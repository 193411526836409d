// Moves a codec's payloads between the GPUs of a node, without the host.
//
// If they fit, a fused encoder writes them straight into the inboxes and ends with a barrier. Otherwise they are
// written to scratch memory, and the pipeline kernel of dense collectives moves them.
#pragma once
#include <functional>

#include "core/scratch.h"
#include "device/bounce.h"
#include "kernels/chunk_codec.h"

namespace pycoll {

class PeerExchange {
 public:
  // A function that launches the kernels that write these payloads. A barrier without ranks is skipped.
  using Write = std::function<void(const kernels::Chunks& to, const DeviceMeeting& barrier)>;
  // Whether the chunk that a rank owns has a payload on that rank too.
  enum class Own { encoded, left_out };

  PeerExchange(DeviceBounce& node, const kernels::ChunkCodec& codec, Scratch& scratch, Deadline deadline)
      : node_(node), codec_(codec), scratch_(scratch), deadline_(deadline), rank_(size_t(node.rank())) {}

  // scatter() and gather() take one chunk for each rank, the same on all ranks. The returned payloads must be read
  // before the next exchange through the inboxes or the same scratch memory.

  // Sends each chunk to its owner. Returns every rank's payload of this rank's chunk.
  kernels::Chunks scatter(const kernels::Chunks& chunks, Own own, const Write& write);
  // Sends this rank's chunk to all; `write` gets it as beginning at 0. Returns the chunks that are not empty.
  kernels::Chunks gather(const kernels::Chunks& chunks, const Write& write);

 private:
  size_t bytes_of(const kernels::Chunk& chunk) const;
  size_t largest(const kernels::Chunks& chunks) const;
  size_t total(const kernels::Chunks& chunks) const;
  const uint64_t* barriers_if_fits(size_t bytes) const;
  void send(const kernels::Chunks& outgoing, const DeviceRouting& routing, const Write& write);

  DeviceBounce& node_;
  const kernels::ChunkCodec& codec_;
  Scratch& scratch_;
  const Deadline deadline_;
  const size_t rank_;
};

}  // namespace pycoll

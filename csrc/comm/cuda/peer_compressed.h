// Collectives with a codec between the GPUs of one node. They only enqueue, and give the bits of
// algo/compressed/compressed.h.
#pragma once
#include "algo/compressed/compressed.h"
#include "algo/registry.h"
#include "comm/call.h"

namespace pycoll {

class DeviceBounce;

// How a call with a codec runs if all ranks' GPUs are on one node.
enum class PeerPath {
  none,     // by messages through the host
  widened,  // on the GPUs, widened to f32
  fused,    // on the GPUs, also on 16-bit floats
};
PeerPath peer_path(const Call& call, int ranks);

// Enqueues a collective with a codec on the node's GPUs. It requires that peer_path() is not `none`, that
// compression.algo is `direct`, and that node.begin() has been called. `workspace` is for the codec's kernels.
void run_on_peers(Kind kind, const algo::Operands& operands, const algo::Compression& compression, DeviceBounce& node,
                  Scratch& workspace);

}  // namespace pycoll

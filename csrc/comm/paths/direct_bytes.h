// Counts a rank's sent bytes where peers read its memory instead of receiving messages. Each byte counts once per
// reader.
#pragma once
#include "comm/call.h"

namespace pycoll {

// Returns the bytes that a rank sends with Algo::direct. In an allreduce, each peer reads its chunk of this rank's
// input, and then this rank's sum.
inline size_t direct_bytes(const Call& call, int rank, int ranks) {
  const size_t self = size_t(rank), peers = size_t(ranks - 1);
  const auto others_chunks = [&] { return call.in.bytes() - call.in[call.layout[self]].bytes(); };
  switch (call.kind) {
    case Kind::allreduce: {
      const size_t own = call.in[Partition{call.in.count, size_t(ranks)}[self]].bytes();
      return call.in.bytes() - own + own * peers;
    }
    case Kind::broadcast: return rank == call.root ? call.out.bytes() * peers : 0;
    case Kind::reduce:
    case Kind::gather: return rank == call.root ? 0 : call.in.bytes();
    case Kind::allgather: return call.in.bytes() * peers;
    case Kind::scatter: return rank == call.root ? others_chunks() : 0;
    case Kind::reduce_scatter:
    case Kind::alltoall: return others_chunks();
    default: return 0;
  }
}

// Returns the bytes that a rank sends on the eager path, where every rank of an allreduce reads the whole array.
inline size_t eager_bytes(const Call& call, int rank, int ranks) {
  return call.kind == Kind::allreduce ? call.in.bytes() * size_t(ranks - 1) : direct_bytes(call, rank, ranks);
}

}  // namespace pycoll

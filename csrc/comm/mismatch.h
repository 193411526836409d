// The errors that ranks raise when their calls do not match.
#pragma once
#include "comm/call.h"
#include "core/scratch.h"
#include "transport/net.h"

namespace pycoll {

// The error that all ranks raise when one has invalid arguments. Any other InvalidArgument is raised by one rank alone.
struct SharedRefusal : InvalidArgument {
  using InvalidArgument::InvalidArgument;
};

// Raises the same MismatchError on every rank, which lists the ranks' calls with the rarest first: "rank 3 called X at
// a.py:8; ranks 0-2 called Y at b.py:9". If a rank had invalid arguments, it raises InvalidArgument with that rank's
// message instead. All ranks must call it, and can continue afterwards.
[[noreturn]] void report_mismatch(Net& net, const Call& call, const Signature& signature);

// Checks that each rank of an alltoall with counts sends every peer what that peer expects, and returns the largest
// count. Otherwise all ranks raise the same MismatchError.
size_t check_pairs(Net& net, const Call& call);

}  // namespace pycoll

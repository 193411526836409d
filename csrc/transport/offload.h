// A library's own collectives among the ranks of a transport. algo="mpi" hands calls to them.
#pragma once
#include "core/buffer.h"
#include "core/deadline.h"
#include "core/signature.h"

namespace pycoll {

class Transport;

class Offload {
 public:
  // The arguments of one call, with arrays as in algo/collectives.h. An average is only summed.
  struct Collective {
    Kind kind;
    ConstBuffer in;
    Buffer out;
    ReduceOp op;
    int root;
    const Layout &layout, &received;
    bool uneven;  // The caller gave counts.
  };
  static constexpr size_t kMostBytes = (1 << 30) - 1;  // MPI counts in int, and 16-bit floats are widened.

  virtual ~Offload() = default;
  // Runs the collective, once the ranks have compared their calls. It raises as Transport::wait() does.
  virtual void run(const Collective& collective, Transport& transport, Deadline deadline) = 0;
};

}  // namespace pycoll

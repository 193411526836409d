// Validates the arrays that a user passes, and stores them in the Call.
#pragma once
#include <vector>

#include "comm/call.h"

namespace pycoll {

// One array, or a list of arrays that counts as one. It is empty if this rank passed none.
struct Arrays {
  std::vector<Buffer> each;
  bool list = false;

  bool none() const { return each.empty() && !list; }
};

// Stores the arrays in a call whose kind and root are set. For an in-place call, `in` and `out` are the same. Throws
// InvalidArgument if an array is missing, or if the two do not match.
void set_arrays(Call& call, int rank, const Arrays& in, const Arrays& out);

}  // namespace pycoll

// Completes and checks a call's counts, which say which chunk belongs to which rank.
#pragma once
#include <optional>
#include <vector>

#include "comm/call.h"

namespace pycoll {

// Fills call.layout and call.received. `counts` has the elements of each rank, and the default is equal chunks. In an
// alltoall, `counts` is what this rank sends and `received_counts` what it receives. Throws InvalidArgument if the
// counts do not fit the arrays.
void set_counts(Call& call, int rank, int size, const std::optional<std::vector<size_t>>& counts,
                const std::optional<std::vector<size_t>>& received_counts);

// Whether the call only moves the elements of single arrays, and these are not bytes already.
bool moves_elements(const Call& call);
// Returns the same call with all arrays and counts in bytes.
Call in_bytes(Call call);

}  // namespace pycoll

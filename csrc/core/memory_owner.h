// Finds who owns a range of host memory. MPI cannot cancel a transfer, so it gets only memory that can be kept alive.
#pragma once
#include <memory>

#include "core/bytes.h"

namespace pycoll {

// A shorter range is copied about as fast as its owner is found, so it has none.
inline constexpr size_t kLeastOwnedBytes = 8 << 10;

// Allocates page-aligned memory for Scratch. `bytes` is a multiple of 4096.
std::shared_ptr<std::byte> allocate_scratch(size_t bytes);
// Lets transports use `memory` as they use scratch memory, while the result lives. The result keeps `owner` alive.
std::shared_ptr<std::byte> register_scratch(Bytes memory, std::shared_ptr<void> owner);
// Returns the owner of the scratch memory that contains the range, or null if there is none.
std::shared_ptr<void> scratch_owner(ConstBytes range);

// Registers the arrays of the call that this thread is running, for this object's lifetime.
class CallerArrays {
 public:
  CallerArrays(ConstBytes in, ConstBytes out, const std::weak_ptr<void>& owner);
  ~CallerArrays();
  CallerArrays(const CallerArrays&) = delete;
  CallerArrays& operator=(const CallerArrays&) = delete;

  // Returns the arrays' owner if the range lies in one of them and the call has named an owner. Otherwise it returns
  // null.
  static std::shared_ptr<void> owner_of(ConstBytes range);
  // Makes these the thread's innermost arrays at a switch of fibers, and returns the previous ones. Either may be null.
  static const CallerArrays* switch_to(const CallerArrays* arrays);

 private:
  const ConstBytes in_, out_;
  const std::weak_ptr<void>& owner_;
  const CallerArrays* const outer_;  // A collective starts messages while it waits.
};

}  // namespace pycoll

// Tracks the operations that the user's program has under way, so that a call on the same arrays warns and waits for
// them. All of this needs the GIL.
#pragma once
#include <memory>
#include <string>
#include <vector>

#include "comm/communicator.h"
#include "comm/footprint.h"
#include "core/work.h"

namespace pycoll::bind {

// Describes a call and its site, as in "allreduce f32[8] sum at train.py:3".
std::string describe_at(const Signature& signature, const std::string& site);

class InFlight {
 public:
  // Only this many of the latest operations, and of the arrays of each, are tracked, so that a call stays cheap.
  static constexpr size_t kWatched = 32;

  static void add(const Communicator& communicator, const std::shared_ptr<Work>& work, Footprint memory,
                  const Signature& signature, std::string site);
  // Warns and waits if the call writes what one under way uses, or uses what that writes.
  static void check(const Call& call, const Communicator& communicator) {
    if (!operations_.empty()) compare(call, communicator);
  }

 private:
  struct Operation {
    const Communicator* communicator;
    std::weak_ptr<Work> work;
    Footprint memory;
    Signature signature;
    std::string site;
    uint32_t generation = forks;  // A fork inherits the operation, but never ends it.
  };
  static void compare(const Call& call, const Communicator& communicator);
  static std::vector<Operation> operations_;
};

}  // namespace pycoll::bind

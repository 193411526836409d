// The threads of a block as fibers, and what is to be told of them when none can go on.
#pragma once
#include <array>
#include <map>
#include <memory>
#include <source_location>
#include <string>
#include <vector>

#include "core/error.h"
#include "fiber.h"
#include "kernels/device/context.h"

namespace pycoll::kernels::device::fibers {

using Site = std::source_location;
struct Block;

struct Fiber {
  Stack stack;
  Block* block = nullptr;
  uint32_t thread = 0, operations = 0;
  const char* waits = nullptr;  // for what, and where
  Site site;
  bool ended = false;
};

struct Warp {
  uint32_t waiting = 0;
  std::array<std::array<uint64_t, kWarp>, 2> values;  // of this operation and of the one before, which some still read
};

struct Block {
  static constexpr size_t kStackBytes = 64 << 10;

  uint32_t index = 0, running = kThreads, waiting = 0;
  std::array<Fiber, kThreads> fibers;
  std::array<Warp, kWarps> warps;
  std::map<const void*, std::vector<std::byte>> shared;  // by type
  std::unique_ptr<std::byte[]> stacks{new std::byte[kThreads * kStackBytes]};
};

// "threads 0-31 wait in sync (topk_body.h:40), threads 32-255 ended"
inline std::string describe(const Block& block) {
  const auto text = [](const Fiber& fiber) {
    if (fiber.ended) return std::string("ended");
    if (!fiber.waits) return std::string("run");
    const std::string file = fiber.site.file_name();
    return concat("wait in ", fiber.waits, " (", file.substr(file.rfind('/') + 1), ":", fiber.site.line(), ")");
  };
  std::string all = concat("block ", block.index, ":");
  for (uint32_t first = 0, last; first < kThreads; first = last + 1) {
    const std::string state = text(block.fibers[first]);
    for (last = first; last + 1 < kThreads && text(block.fibers[last + 1]) == state; ++last) {
    }
    all += concat(first ? ", threads " : " threads ", first, "-", last, " ", state);
  }
  return all;
}

}  // namespace pycoll::kernels::device::fibers

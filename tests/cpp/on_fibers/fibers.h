// A Context on the CPU, for tests: every thread of a block is a fiber, and barriers, warp operations and atomics are
// real.
//
// One fiber runs until it waits; who is next is drawn by a seed, among the threads of all blocks that are resident, so
// a body that lacks a barrier computes something else under some seed. What no thread can leave throws Stuck, naming
// the threads and the lines where they wait. Memory is sequentially consistent here: missing fences are not found.
#pragma once
#include <algorithm>
#include <bit>
#include <chrono>
#include <cmath>
#include <cstring>
#include <deque>
#include <exception>
#include <functional>
#include <random>
#include <type_traits>

#include "fiber_block.h"

namespace pycoll::kernels::device {

struct Stuck : Error {
  using Error::Error;
};

namespace fibers {

class Thread;

// Called now and then by a grid that waits for something outside of it: lets that go on. False: it has waited too long.
using Pause = bool (*)();

class Grid {
 public:
  Grid(uint32_t blocks, uint64_t seed, std::function<void(Thread&)> body, Pause pause, uint32_t most_resident)
      : blocks_(blocks), most_resident_(most_resident), random_(seed), body_(std::move(body)), pause_(pause) {}

  void run();

  uint32_t blocks() const { return blocks_; }
  bool chance(uint32_t one_in) { return random_() % one_in == 0; }
  uint32_t garbage() { return uint32_t(random_()); }
  void progress() { idle_ = 0; }
  // Lets others run.
  void yield(Fiber& self) {
    runnable_.push_back(&self);
    next(self);
  }
  // Lets others run while this one waits for another block.
  void relax(Fiber& self, Site site) {
    self.waits = "relax", self.site = site;
    ++idle_;
    PYCOLL_CHECK_AS(kernels::device::Stuck, pause_ ? idle_ % kThreads || pause_() : idle_ < 100000,
                    "a block waits for another in vain: ", describe(*self.block));
    yield(self);
    self.waits = nullptr;
  }
  // Waits until all of `count` fibers that begin at `first` have called this, at the same line for the same thing.
  void barrier(Fiber& self, Fiber* first, uint32_t count, uint32_t& waiting, const char* what, Site site) {
    self.waits = what, self.site = site;
    if (++waiting == count) {
      for (Fiber* other = first; other < first + count; ++other)
        PYCOLL_CHECK_AS(kernels::device::Stuck,
                        other->waits && other->site.line() == site.line() && !std::strcmp(other->waits, what),
                        "threads wait for different things: ", describe(*self.block));
      for (Fiber* other = first; other < first + count; ++other) {
        other->waits = nullptr;
        runnable_.push_back(other);
      }
      waiting = 0;
      progress();
    }
    next(self);
  }

 private:
  // A fiber runs the body of one block after the other, of this grid and of later ones.
  static void enter() {
    arrive(current_->running_->stack, current_->left_->stack);
    for (;;) current_->live(*current_->running_);
  }
  void live(Fiber& self);
  void start(Block& block);
  void go(Fiber& from, Fiber& to) {
    running_ = &to, left_ = &from;
    switch_stacks(from.stack, to.stack);
    arrive(from.stack, current_->left_->stack);  // `this` may be gone: a fiber that ended returns here in a later grid
  }
  // Goes on with any fiber that can run; if there is none, where run() was.
  void next(Fiber& self) {
    if (runnable_.empty()) return go(self, main_);
    Fiber*& drawn = runnable_[random_() % runnable_.size()];
    Fiber* const to = drawn;
    drawn = runnable_.back();
    runnable_.pop_back();
    if (to != &self) go(self, *to);
  }

  inline static thread_local Grid* current_ = nullptr;
  uint32_t blocks_, most_resident_, started_ = 0, idle_ = 0;
  std::minstd_rand random_;
  std::function<void(Thread&)> body_;
  Pause pause_;
  std::vector<Block*> resident_;
  std::vector<Fiber*> runnable_;
  std::exception_ptr error_;
  Fiber main_, *running_ = nullptr, *left_ = nullptr;
};

// The Context.
class Thread {
 public:
  Thread(Grid& grid, Fiber& fiber) : grid_(grid), fiber_(fiber), block_(*fiber.block) {}

  // The compute capability, 75 for 7.5. It chooses between the sides of cuda_context.h's branch on __CUDA_ARCH__.
  void set_capability(int capability) { capability_ = capability; }

  uint32_t block() const { return block_.index; }
  uint32_t blocks() const { return grid_.blocks(); }
  uint32_t thread() const { return fiber_.thread; }

  void sync(Site site = Site::current()) {
    grid_.barrier(fiber_, block_.fibers.data(), kThreads, block_.waiting, "sync", site);
  }
  template <class T>
  T shuffle(T value, uint32_t lane, Site site = Site::current()) {
    uint64_t bits = 0;
    std::memcpy(&bits, &value, sizeof(T));
    std::memcpy(&value, &gather("shuffle", bits, site)[lane], sizeof(T));
    return value;
  }
  uint32_t ballot(bool flag, Site site = Site::current()) {
    const auto& flags = gather("ballot", flag, site);
    uint32_t bits = 0;
    for (uint32_t lane = 0; lane < kWarp; ++lane) bits |= uint32_t(flags[lane]) << lane;
    return bits;
  }
  uint32_t max(uint32_t value, Site site = Site::current()) {
    if (capability_ < 80) return max_by_shuffles(*this, value);
    for (const uint64_t other : gather("max", value, site)) value = std::max(value, uint32_t(other));
    return value;
  }
  uint32_t sum(uint32_t value, Site site = Site::current()) {
    if (capability_ < 80) return sum_by_shuffles(*this, value);
    uint32_t total = 0;
    for (const uint64_t other : gather("sum", value, site)) total += uint32_t(other);
    return total;
  }
  uint32_t scan(uint32_t value, Site site = Site::current()) {
    const auto& all = gather("scan", value, site);
    for (uint32_t below = 0; below < thread() % kWarp; ++below) value += uint32_t(all[below]);
    return value;
  }
  float larger(float a, float b) const {
    if (capability_ < 80) return larger_by_bits(a, b);
    // PTX's max.NaN.f32 gives the canonical NaN, whichever came.
    return a != a || b != b ? std::bit_cast<float>(0x7fffffffu) : std::max(std::fabs(a), std::fabs(b));
  }

  template <class T>
  T add(T* at, std::type_identity_t<T> value) {
    interleave();
    grid_.progress();
    return __atomic_fetch_add(at, value, __ATOMIC_SEQ_CST);
  }
  uint64_t load(const uint64_t* at) {
    interleave();
    return __atomic_load_n(at, __ATOMIC_SEQ_CST);
  }
  void store(uint64_t* at, uint64_t value) {
    interleave();
    grid_.progress();
    __atomic_store_n(at, value, __ATOMIC_SEQ_CST);
  }
  void signal(uint64_t* at, uint64_t value) { store(at, value); }
  uint64_t observe(const uint64_t* at) { return load(at); }
  void release(uint64_t* at, uint64_t value) { store(at, value); }
  uint64_t acquire(const uint64_t* at) { return load(at); }
  uint32_t count(uint32_t* at) { return add(at, 1); }
  uint64_t nanoseconds() { return uint64_t(std::chrono::steady_clock::now().time_since_epoch().count()); }
  void relax(Site site = Site::current()) { grid_.relax(fiber_, site); }

  template <class T>
  T& shared() {
    static_assert(std::is_trivially_copyable_v<T> && alignof(T) <= __STDCPP_DEFAULT_NEW_ALIGNMENT__);
    static const char tag = 0;
    auto& bytes = block_.shared[&tag];
    if (bytes.empty()) {
      bytes.resize(sizeof(T));
      for (auto& byte : bytes) byte = std::byte(grid_.garbage());
    }
    return *reinterpret_cast<T*>(bytes.data());
  }

 private:
  void interleave() {
    if (grid_.chance(4)) grid_.yield(fiber_);
  }
  const std::array<uint64_t, kWarp>& gather(const char* what, uint64_t value, Site site) {
    Warp& warp = block_.warps[thread() / kWarp];
    auto& values = warp.values[fiber_.operations++ % 2];
    values[thread() % kWarp] = value;
    grid_.barrier(fiber_, &block_.fibers[thread() / kWarp * kWarp], kWarp, warp.waiting, what, site);
    return values;
  }

  Grid& grid_;
  Fiber& fiber_;
  Block& block_;
  int capability_ = 80;
};
static_assert(Context<Thread>);

inline void Grid::live(Fiber& self) {
  try {
    Thread thread(*this, self);
    body_(thread);
  } catch (...) {
    error_ = std::current_exception();
  }
  self.ended = true;
  --self.block->running == 0 || error_ ? go(self, main_) : next(self);
}

inline void Grid::start(Block& block) {
  block.index = started_++;
  block.running = kThreads, block.waiting = 0;
  block.warps = {};
  block.shared.clear();
  for (uint32_t i = 0; i < kThreads; ++i) {
    Fiber& fiber = block.fibers[i];
    if (!fiber.ended) prepare(fiber.stack, &block.stacks[i * Block::kStackBytes], Block::kStackBytes, enter);
    fiber.block = &block, fiber.thread = i, fiber.operations = 0;
    fiber.waits = nullptr, fiber.ended = false;
    runnable_.push_back(&fiber);
  }
}

inline void Grid::run() {
  current_ = this;
  static thread_local std::deque<Block> blocks;  // kept: their stacks are mapped
  while (started_ < std::min(blocks_, most_resident_)) {
    if (blocks.size() == started_) blocks.emplace_back();
    resident_.push_back(&blocks[started_]);
    start(*resident_.back());
  }
  for (;;) {
    std::erase_if(resident_, [this](Block* block) {
      if (block->running == 0 && started_ < blocks_) start(*block);
      return block->running == 0;
    });
    if (resident_.empty()) return;
    if (runnable_.empty()) break;
    next(main_);
    if (error_) std::rethrow_exception(error_);
  }
  std::string all = "no thread can go on: ";
  for (const Block* block : resident_) all += describe(*block) + "; ";
  throw Stuck(all);
}

}  // namespace fibers

// Runs `body` as a kernel of `blocks` blocks, of which `most_resident` have begun and not ended at any time. Without
// `pause` it can wait for nothing but its own blocks.
inline void run_on_fibers(uint32_t blocks, uint64_t seed, std::function<void(fibers::Thread&)> body,
                          fibers::Pause pause = nullptr, uint32_t most_resident = 3) {
  fibers::Grid(blocks, seed, std::move(body), pause, most_resident).run();
}

}  // namespace pycoll::kernels::device

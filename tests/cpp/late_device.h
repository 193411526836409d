// A device whose memory is the host's and whose streams are queues. What is enqueued runs as late as it may, when
// somebody asks for an event, and in an order drawn among all that events allow: work that does not wait for what it
// needs computes something else.
#pragma once
#include <algorithm>
#include <cstring>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <random>
#include <set>
#include <vector>

#include "core/device_runtime.h"
#include "core/error.h"
#include "core/partition.h"
#include "kernels/reduce.h"

namespace late {

using namespace pycoll;

class LateDevice : public DeviceRuntime {
 public:
  explicit LateDevice(unsigned seed) : random_(seed) { set_device_runtime(this); }
  ~LateDevice() override { set_device_runtime(nullptr); }

  Device use(Device) override { return {}; }
  Device owner(const std::byte*) override { return {0}; }
  Device any_used() override { return {0}; }
  std::string bus_address(Device) override { return "0000:01:00.0"; }
  uint32_t multiprocessors(Device) override { return 132; }
  bool has_mps(Device) override { return false; }
  void load_kernels() override {}
  void trim_pool() override {}

  Stream create_stream() override {
    const std::lock_guard lock(mutex_);
    return *streams_.insert(new Queue).first;
  }
  void destroy_stream(Stream stream) noexcept override {
    const std::lock_guard lock(mutex_);
    auto* const queue = static_cast<Queue*>(stream);
    while (!queue->empty()) step();
    streams_.erase(queue);
    delete queue;
  }

  // An event counts how often it was recorded and reached: a wait is for the record before it.
  Event create_event() override { return new std::shared_ptr<Count>(new Count); }
  void destroy_event(Event event) noexcept override { delete static_cast<std::shared_ptr<Count>*>(event); }
  void record(Event event, Stream stream) override {
    const std::lock_guard lock(mutex_);
    const auto count = count_of(event);
    put(stream, [count, number = ++count->recorded] {
      count->reached = std::max(count->reached, number);
      return true;
    });
  }
  void wait(Stream stream, Event event) override {
    const std::lock_guard lock(mutex_);
    const auto count = count_of(event);
    put(stream, [count, number = count->recorded] { return count->reached >= number; });
  }
  bool reached(Event event) override {
    const std::lock_guard lock(mutex_);
    const auto count = count_of(event);
    // Half of the questions run nothing, or whoever asks once and does not wait would always find the work done.
    const int steps = random_() % 2 ? 40 : 0;
    for (int i = 0; i < steps && count->reached < count->recorded; ++i) step();
    return count->reached >= count->recorded;
  }

  std::byte* allocate(size_t bytes, Stream) override {
    std::byte* const memory = allocate_shared(bytes);
    const std::lock_guard lock(mutex_);
    pooled_[memory] = bytes;
    return memory;
  }
  void release(std::byte* memory, Stream stream) noexcept override {
    enqueue(stream, [this, memory] {
      pooled_.erase(memory);
      std::free(memory);
    });
  }
  bool is_shareable(const std::byte* memory) {
    const std::lock_guard lock(mutex_);
    return !lies_in(pooled_, memory);
  }
  bool is_pinned(const std::byte* memory) {
    const std::lock_guard lock(mutex_);
    return lies_in(pinned_, memory);
  }
  std::byte* allocate_shared(size_t bytes) override {
    auto* const memory = static_cast<std::byte*>(std::aligned_alloc(256, (bytes + 255) / 256 * 256));
    std::memset(memory, 0x5a, bytes);
    return memory;
  }
  void release_shared(std::byte* memory) noexcept override { std::free(memory); }
  Handle share(std::byte*) override { return {}; }
  std::byte* open(const Handle&) override { throw DeviceError("ranks are threads of one process"); }
  void close(std::byte*) noexcept override {}
  File allocate_file(size_t) override { throw DeviceError("ranks are threads of one process"); }
  std::byte* map_file(int, size_t) override { throw DeviceError("ranks are threads of one process"); }
  void unmap_file(std::byte*, size_t) noexcept override {}
  std::byte* pin(std::byte* memory, size_t bytes) override {
    const std::lock_guard lock(mutex_);
    pinned_[memory] = bytes;
    return memory;
  }
  void unpin(std::byte* memory) noexcept override {
    const std::lock_guard lock(mutex_);
    pinned_.erase(memory);
  }

  void copy(std::byte* dst, const std::byte* src, size_t bytes, Stream stream) override {
    enqueue(stream, [=] { std::memcpy(dst, src, bytes); });
  }
  void fill(std::byte* memory, std::byte value, size_t bytes, Stream stream) override {
    enqueue(stream, [=] { std::fill_n(memory, bytes, value); });
  }
  bool captured(Stream) override { return false; }
  int use_capture_mode(int) override { return 0; }

  void copy_with_peers(const DeviceExchange& exchange, std::span<const DeviceCopy> copies, Stream stream) override {
    const std::lock_guard lock(mutex_);
    put(stream, together(exchange, [all = std::vector(copies.begin(), copies.end())](size_t shift) {
          for (const DeviceCopy& copy : all) std::memcpy(copy.to, copy.from + shift, copy.bytes);
        }));
  }
  void reduce_with_peers(const DeviceExchange& exchange, Buffer dst, std::span<std::byte* const> also,
                         std::span<const std::byte* const> srcs, ReduceOp op, int divisor, Stream stream) override {
    dst.device = {};
    const std::lock_guard lock(mutex_);
    put(stream, together(exchange, [=, to = std::vector(also.begin(), also.end()),
                                    from = std::vector(srcs.begin(), srcs.end())](size_t shift) {
          std::vector<const std::byte*> all;
          for (const std::byte* const src : from) all.push_back(src + shift);
          kernels::reduce_all(dst, all, op, divisor);
          for (std::byte* const copy : to)
            if (dst.count) std::memcpy(copy, dst.data, dst.bytes());
        }));
  }
  // Each step begins with a meeting, which only the first one does not need.
  void run_pipeline(const DevicePipeline& pipeline, Stream stream) override {
    const std::lock_guard lock(mutex_);
    const auto plan = std::make_shared<DevicePipeline>(pipeline);
    for (uint32_t step = plan->first_step; step < plan->end_step; ++step)
      put(stream, together({.meeting = plan->meeting, .half = DevicePipeline::kHalfBytes},
                           [plan, step](size_t read) { take_step(*plan, step, read); }));
  }

  void reduce_all(Buffer dst, std::span<const std::byte* const> srcs, ReduceOp op, int divisor,
                  Stream stream) override {
    dst.device = {};
    enqueue(stream, [=, all = std::vector(srcs.begin(), srcs.end())] { kernels::reduce_all(dst, all, op, divisor); });
  }
  void scale_into(Buffer dst, ConstBuffer src, double factor, Stream stream) override {
    dst.device = src.device = {};
    enqueue(stream, [=] { kernels::scale_into(dst, src, factor); });
  }
  void widen_into(float* dst, ConstBuffer src, Stream stream) override {
    src.device = {};
    enqueue(stream, [=] { kernels::widen_into(dst, src); });
  }
  void narrow_into(Buffer dst, const float* src, Stream stream) override {
    dst.device = {};
    enqueue(stream, [=] { kernels::narrow_into(dst, src); });
  }

  // Runs work() when the stream comes to it.
  template <class Work>
  void enqueue(Stream stream, Work&& work) {
    const std::lock_guard lock(mutex_);
    put(stream, [work = std::forward<Work>(work)] {
      work();
      return true;
    });
  }

 private:
  struct Count {
    uint64_t recorded = 0, reached = 0;
  };
  using Queue = std::deque<std::function<bool()>>;  // false: it has to wait

  using Ranges = std::map<const std::byte*, size_t>;  // with their bytes

  static bool lies_in(const Ranges& ranges, const std::byte* memory) {
    const auto behind = ranges.upper_bound(memory);
    return behind != ranges.begin() && memory < std::prev(behind)->first + std::prev(behind)->second;
  }
  static void take_step(const DevicePipeline& plan, size_t step, size_t read) {
    const DeviceRouting& routing = plan.routing;
    const size_t rank = plan.meeting.rank, ranks = plan.meeting.ranks, slot = plan.slot;
    const size_t written = DevicePipeline::kHalfBytes - read, lag = routing.sources ? 2 : 1;
    const size_t results = routing.sources ? DevicePipeline::kRegionBytes : 0;
    const auto segment = [&](size_t bytes, size_t age) {
      return step < age ? Range{} : segment_of({0, bytes}, step - age, slot);
    };
    const auto inbox = [&](size_t peer, size_t holder) { return peer == rank ? plan.own : plan.inboxes[holder]; };
    std::vector<const std::byte*> sources;
    for (size_t s = routing.first; s < routing.first + routing.sources; ++s)
      sources.push_back(inbox(s % ranks, rank) + read + s % ranks * slot);
    for (size_t peer = 0; peer < ranks; ++peer) {
      std::byte* const out = inbox(peer, peer) + written + rank * slot;
      const size_t holder = routing.sources && plan.own != plan.inboxes[rank] ? (peer + 1) % ranks : rank;
      if (const Range part = segment(routing.sent[peer].bytes, 0); part.count)
        std::memcpy(out, routing.sent[peer].data + part.begin, part.count);
      if (const Range part = segment(routing.received[peer].bytes, lag); part.count)
        std::memcpy(routing.received[peer].data + part.begin, inbox(peer, holder) + read + results + peer * slot,
                    part.count);
      if (const Range part = segment(routing.reduced, 1); part.count && routing.receivers >> peer & 1)
        kernels::reduce_all({out + results, part.count / size_of(routing.dtype), routing.dtype}, sources, routing.op,
                            routing.divisor);
    }
  }
  // Goes on, each time it is asked, as far as the other ranks let it.
  static std::function<bool()> together(const DeviceExchange& exchange, std::function<void(size_t shift)> work) {
    PYCOLL_CHECK(exchange.meeting.grid_for(1000) <= 32, "a kernel that waits would fill the device");
    return [exchange, work = std::move(work), arrival = uint64_t(0), shift = size_t(0), done = false]() mutable {
      const DeviceMeeting& at = exchange.meeting;
      if (at.ranks == 0) return work(0), true;  // it is alone
      uint64_t* const own = at.cells[at.rank];
      const auto arrive = [&] {
        for (uint32_t peer = 0; peer < at.ranks; ++peer)
          if (peer != at.rank) at.cells[peer][at.rank] = arrival;
      };
      const auto all_are_here = [&] {
        for (uint32_t peer = 0; peer < at.ranks; ++peer)
          if (peer != at.rank && own[peer] < arrival && !*at.gave_up) return false;
        return true;
      };
      if (!arrival) {
        arrival = own[at.rank] + 1, shift = arrival % 2 * exchange.half;
        if (exchange.shown_bytes) std::memcpy(exchange.stage + shift, exchange.shown, exchange.shown_bytes);
        arrive();
      }
      if (!all_are_here()) return false;
      if (!done) {
        work(shift);
        done = true;
        if (exchange.closes) ++arrival, arrive();
      }
      if (!all_are_here()) return false;
      own[at.rank] = arrival;
      return true;
    };
  }
  static const std::shared_ptr<Count>& count_of(Event event) { return *static_cast<std::shared_ptr<Count>*>(event); }
  static void put(Stream stream, std::function<bool()> work) {
    static_cast<Queue*>(stream)->push_back(std::move(work));
  }
  // Any stream's next work, if there is one that need not wait.
  void step() {
    const size_t drawn = random_() % streams_.size();
    for (size_t i = 0; i < streams_.size(); ++i) {
      Queue& queue = **std::next(streams_.begin(), long((drawn + i) % streams_.size()));
      if (queue.empty() || !queue.front()()) continue;
      queue.pop_front();
      return;
    }
  }

  std::mutex mutex_;
  std::minstd_rand random_;
  std::set<Queue*> streams_;
  Ranges pooled_, pinned_;
};

}  // namespace late

#include "device/node_memory.h"

#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <list>
#include <utility>

#include "core/device_stream.h"
#include "core/error.h"
#include "core/log.h"
#include "device/peer_trial.h"
#include "device/trial.h"
#include "transport/net.h"

namespace pycoll {
namespace {

// A rank's part holds its row of cells, its stage and its inbox. In device memory, its outboxes follow.
constexpr size_t kPage = 4096;
constexpr size_t kStageAt = kPage, kInboxAt = kStageAt + 2 * NodeMemory::kHalfStage;
constexpr size_t kPartBytes = kInboxAt + DevicePipeline::kInboxBytes;
constexpr size_t kOutboxBytes = 8 << 20;
static_assert(DeviceMeeting::kMostRanks * sizeof(uint64_t) <= kPage);

// Allgathers one value from each rank.
template <class Word>
std::vector<Word> gather(Net& net, const Word& own) {
  std::vector<Word> all(size_t(net.size()), own);
  const auto bytes_of = [](Word& word) { return Bytes(reinterpret_cast<std::byte*>(&word), sizeof word); };
  for (int hop = 1; hop < net.size(); ++hop) {
    const int to = (net.rank() + hop) % net.size(), from = (net.rank() + net.size() - hop) % net.size();
    net.exchange(to, bytes_of(all[size_t(net.rank())]), from, bytes_of(all[size_t(from)]));
  }
  return all;
}

void barrier(Net& net) {
  gather(net, uint8_t(0));
}

std::shared_ptr<Segment> share_segment(Net& net, size_t bytes) {
  struct Descriptor {
    int32_t pid, fd;
  };
  const std::shared_ptr<Segment> first = net.rank() == 0 ? Segment::create(bytes) : nullptr;
  const Descriptor descriptor =
      gather(net, first ? Descriptor{int32_t(getpid()), int32_t(first->fd())} : Descriptor{})[0];
  const auto segment = first ? first : Segment::open(descriptor.pid, descriptor.fd, bytes);
  barrier(net);  // all have opened it
  if (first) first->close_fd();
  return segment;
}

}  // namespace

struct NodeMemory::LivenessFlags {
  uint64_t gave_up;  // also written by the rank's kernels
  uint64_t closed;   // The rank has unmapped the others' memory.
};

namespace {

// Keeps device memory alive until all other ranks have closed it.
class Leftovers {
 public:
  void add(std::unique_ptr<PeerMemory> memory, std::function<bool()> closed) {
    const std::lock_guard lock(mutex_);
    all_.push_back({std::move(memory), std::move(closed)});
  }
  void release() {
    const std::lock_guard lock(mutex_);
    std::erase_if(all_, [](const Leftover& left) {
      if (!left.closed()) return false;
      left.memory->release();
      return true;
    });
  }

 private:
  struct Leftover {
    std::unique_ptr<PeerMemory> memory;
    std::function<bool()> closed;  // whether all ranks have closed it
  };
  std::mutex mutex_;
  std::list<Leftover> all_;
};

Leftovers& leftovers() {
  static auto& all = *new Leftovers;  // It is never destroyed, since the device may be gone by then.
  return all;
}

}  // namespace

NodeMemory::NodeMemory(Transport& node, Device device, Deadline deadline)
    : rank_(node.rank()), ranks_(node.size()), tickets_(device, 2 * sizeof(uint32_t)) {
  leftovers().release();
  device_runtime().load_kernels();  // An unsupported device raises here instead of failing a trial.
  divide_devices(node, device, deadline);
  Net net(node, deadline);
  reach_peers(net, device);
  if (!own_) local_ = std::make_unique<PeerMemory>(device, DevicePipeline::kInboxBytes);
  const size_t pages = size_t(ranks_) * kPage;
  host_ = share_segment(net, pages + (own_ ? 0 : size_t(ranks_) * kPartBytes));
  mapped_ = device_runtime().pin(host_->data(), host_->bytes());
  for (int rank = 0; rank < ranks_; ++rank)
    parts_.push_back(own_ ? own_->parts()[size_t(rank)] : mapped_ + pages + size_t(rank) * kPartBytes);
}

// A multiprocessor has room for one block of any kernel, so ranks that share a device divide those among them.
void NodeMemory::divide_devices(Transport& node, Device device, Deadline deadline) {
  struct Seat {
    std::array<char, 32> bus;
    int32_t pid, has_mps;
  };
  Seat own{{}, int32_t(getpid()), device_runtime().has_mps(device)};
  device_runtime().bus_address(device).copy(own.bus.data(), own.bus.size());
  Net net(node, deadline);
  const std::vector<Seat> seats = gather(net, own);
  for (const Seat& one : seats)
    for (const Seat& other : seats) takes_turns_ |= one.bus == other.bus && one.pid != other.pid && !one.has_mps;
  const auto sharing = uint32_t(std::ranges::count(seats, own.bus, &Seat::bus));
  blocks_ = std::clamp(device_runtime().multiprocessors(device) / sharing, 1u, DeviceMeeting::kMostBlocks);
}

// Sets up peer access by the first method that passes its trial. Without one, own_ stays null.
void NodeMemory::reach_peers(Net& net, Device device) {
  constexpr std::string_view kSlower = "collectives between the GPUs of this machine go through host memory";
  if (Trial setting(net); !setting.is_allowed()) return setting.log_failure(kSlower);
  std::vector<int> names;
  for (int rank = 0; rank < ranks_; ++rank) names.push_back(net.world_rank(rank));
  std::string failures;
  bool broken = false;  // A method that is merely refused is no fault: containers refuse handles.
  for (const PeerMemory::SharingMethod way : PeerMemory::kWays) {
    Trial trial(net);
    if (open_parts(net, trial, device, way)) {
      PeerTrial steps(*own_, names, rank_, net.deadline());
      trial.run([&] { steps.prepare(); });
      trial.run([&] { steps.transfer(); });
      if (trial.run([&] { steps.verify(); })) break;
      broken = true;
    }
    failures += concat(way == PeerMemory::SharingMethod::handle ? "; by handles: " : "; as files: ", trial.failure());
    if (own_) own_->close();
    barrier(net);  // All ranks have closed it.
    if (own_) own_->withdraw();
    own_ = nullptr;
  }
  if (rank_ != 0 || failures.empty()) return;
  const std::string sentence = concat(own_ ? "GPUs share their memory as files" : kSlower, failures);
  own_ && !broken ? log_info(sentence) : log_warning(sentence);
}

// Whether every rank has opened the parts of all others.
bool NodeMemory::open_parts(Net& net, Trial& trial, Device device, PeerMemory::SharingMethod way) {
  std::array<char, PeerMemory::kOfferBytes> offer{};
  const bool offered = trial.run([&] {
    own_ = std::make_unique<PeerMemory>(device, kPartBytes + (ranks_ > 1 ? kOutboxBytes : 0), way);
    std::ranges::copy(own_->offer(), offer.begin());
  });
  if (!offered) return false;
  std::vector<std::string> offers;
  for (const auto& one : gather(net, offer)) offers.emplace_back(one.data(), one.size());
  return trial.run([&] { own_->open(offers); });
}

NodeMemory::~NodeMemory() {
  if (!host_) return;
  if (own_) own_->close();
  device_runtime().unpin(host_->data());
  std::atomic_ref(life(rank_).closed).store(1, std::memory_order_release);
  if (own_)
    leftovers().add(std::move(own_), [host = host_, ranks = ranks_] {
      for (int rank = 0; rank < ranks; ++rank) {
        auto& life = *reinterpret_cast<LivenessFlags*>(host->data() + size_t(rank) * kPage);
        if (!std::atomic_ref(life.closed).load(std::memory_order_acquire)) return false;
      }
      return true;
    });
  leftovers().release();
}

NodeMemory::LivenessFlags& NodeMemory::life(int rank) const {
  return *reinterpret_cast<LivenessFlags*>(host_->data() + size_t(rank) * kPage);
}

DeviceMeeting NodeMemory::meeting(Deadline deadline) const {
  constexpr double kLonger = 1, kMost = 1e9;  // seconds; the host's watchdog knows more, and should fire first
  DeviceMeeting meeting;
  for (int rank = 0; rank < ranks_; ++rank) meeting.cells[rank] = reinterpret_cast<uint64_t*>(parts_[size_t(rank)]);
  meeting.tickets = reinterpret_cast<uint32_t*>(tickets_.own());
  meeting.gave_up = &reinterpret_cast<LivenessFlags*>(mapped_ + size_t(rank_) * kPage)->gave_up;
  meeting.patience = uint64_t((std::min(deadline.timeout(), kMost) + kLonger) * 1e9);
  meeting.rank = uint32_t(rank_), meeting.ranks = uint32_t(ranks_), meeting.blocks = blocks_;
  return meeting;
}

std::byte* NodeMemory::stage(int rank) const {
  return parts_[size_t(rank)] + kStageAt;
}
std::byte* NodeMemory::inbox(int rank) const {
  return parts_[size_t(rank)] + kInboxAt;
}

Bytes NodeMemory::outbox(int from, int to) const {
  if (!own_ || from == to) return {};
  const size_t each = kOutboxBytes / size_t(ranks_ - 1) / (2 * kPage) * (2 * kPage);
  return {parts_[size_t(from)] + kPartBytes + size_t(to - (to > from)) * each, each};
}

void NodeMemory::give_up() {
  std::atomic_ref(life(rank_).gave_up).fetch_or(2, std::memory_order_release);
}
// A kernel that times out sets bit 0, and spoils its peers' results too. A host also gives up when it closes.
bool NodeMemory::gave_up() const {
  for (int rank = 0; rank < ranks_; ++rank)
    if (std::atomic_ref(life(rank).gave_up).load(std::memory_order_acquire) & 1) return true;
  return false;
}

NodeMemory& NodeMemories::of(const std::vector<Device>& devices, Transport& node, Deadline deadline) {
  std::vector<int> numbers;
  for (const Device device : devices) numbers.push_back(device.cuda);
  {
    const std::lock_guard lock(mutex_);
    if (const auto found = all_.find(numbers); found != all_.end()) return *found->second;
  }
  auto fresh = std::make_unique<NodeMemory>(node, devices[size_t(node.rank())], deadline);
  const std::lock_guard lock(mutex_);
  if (!first_) first_ = fresh.get();
  return *(all_[numbers] = std::move(fresh));
}

NodeMemory* NodeMemories::first() {
  const std::lock_guard lock(mutex_);
  return first_;
}

void NodeMemories::clear() {
  std::unique_lock lock(mutex_);
  auto all = std::exchange(all_, {});
  first_ = nullptr;
  lock.unlock();  // To free memory waits for the device.
  for (auto& [devices, memory] : all) {
    const OnDevice on(memory->device(), std::nothrow);
    memory.reset();
  }
}

// In a graph, only the kernel knows the deadline.
void NodeMemories::check_health() {
  const std::lock_guard lock(mutex_);
  for (const auto& [devices, memory] : all_)
    PYCOLL_CHECK_AS(Timeout, !memory->gave_up(),
                    "a CUDA device has waited for another rank's for longer than the timeout");
}

void NodeMemories::abort() {
  const std::lock_guard lock(mutex_);
  for (const auto& [devices, memory] : all_) memory->give_up();
}

}  // namespace pycoll

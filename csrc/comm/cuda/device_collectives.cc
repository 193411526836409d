#include "comm/cuda/device_collectives.h"

#include <optional>
#include <utility>

#include "core/late_release.h"
#include "device/cuda_aware.h"
#include "device/segment_pool.h"

namespace pycoll {
namespace {

constexpr double kAbandonTimeout = 5;  // the seconds that the device gets to finish its queue after a failure
// A stream holds about 1000 pending entries, of which an operation takes 4 or more.
constexpr uint64_t kMarkEvery = 64;  // operations between two marks

std::unique_ptr<DeviceBounce> bounce_of(Transport* node, DeviceStream& stream,
                                        const std::shared_ptr<NodeMemories>& memories) {
  return node && node->shared() && node->size() <= int(DeviceMeeting::kMostRanks)
             ? std::make_unique<DeviceBounce>(*node, stream, memories)
             : nullptr;
}

}  // namespace

DeviceCollectives::DeviceCollectives(Device device, Routes host, const Planning& planning, std::vector<int> node_of,
                                     const std::shared_ptr<NodeMemories>& memories)
    : stream_(device),
      memories_(memories),
      world_(std::make_unique<Staging>(host.world, stream_,
                                       host.node == &host.world ? bounce_of(host.node, stream_, memories) : nullptr)),
      node_(host.node && host.node != &host.world
                ? std::make_unique<Staging>(*host.node, stream_, bounce_of(host.node, stream_, memories))
                : nullptr),
      runner_({*world_, host.node == &host.world ? world_.get() : node_.get(), host.handshakes}, planning,
              std::move(node_of), stream_, world_->devices()) {}

DeviceCollectives::~DeviceCollectives() {
  if (abandon()) return;
  pinned_.close_after(stream_);
  for (const auto& staging : {&world_, &node_})
    if (*staging) (*staging)->close_late();
  release_after(stream_, memories_);
}

void DeviceCollectives::run(Call& call, Deadline deadline) {
  const OnStream on(&stream_, deadline, name_of(call.kind));
  const RelaxedCapture relaxed;
  if (!call.is_resumed) {
    release_arrays();
    if (!call.ordering->captured) limit_lead(deadline, name_of(call.kind));
    begin(call.ordering);
  }
  try {
    runner_.run(call, runner_.repeats(call), deadline);
    // A short call has not needed the neighbours' memory, but later messages cannot agree on it by themselves.
    if (node_ && node_->size() > 1 && node_->devices() && !memories_->first()) node_->devices()->begin(deadline);
    try_device_memory(world_->of_host(), stream_, deadline);
  } catch (const Suspension&) {
    throw;
  } catch (...) {
    for (const auto& staging : {&world_, &node_})
      if (*staging && (*staging)->devices()) (*staging)->devices()->disarm();
    // The group goes on after a mismatch, and kernels that convert the arrays start before the calls are compared.
    if (Failure::from(std::current_exception()).kind == Failure::Kind::none && !call.ordering->captured)
      stream_.synchronize(deadline, name_of(call.kind));
    throw;
  }
  for (const auto& staging : {&world_, &node_})
    if (*staging) (*staging)->watch(deadline, call.ordering->captured);
  end(call.ordering, deadline, name_of(call.kind));
  if (call.ordering->asynchronous) under_way_.push_back(call.ordering);
}

void DeviceCollectives::begin(const std::shared_ptr<Ordering>& ordering) {
  if (!ordering->captured) begun_.push_back(ordering);
  ordering->begin(stream_);
}

void DeviceCollectives::end(const std::shared_ptr<Ordering>& ordering, Deadline deadline, std::string_view operation) {
  ordering->finish(stream_, deadline, operation);
  std::erase_if(begun_, [&](const std::weak_ptr<Ordering>& each) { return each.expired() || each.lock() == ordering; });
}

void DeviceCollectives::end_late(const std::shared_ptr<Ordering>& ordering) try {
  const OnDevice on(stream_.device());
  if (!ordering->end) ordering->end = std::make_shared<DeviceEvent>();
  ordering->end->record(stream_.handle());
  release_after(stream_, ordering);
} catch (const DeviceError&) {  // The device has failed, so nothing runs there any more.
}

// Keeps the arrays of all calls that a device which is not done may still use.
void DeviceCollectives::keep_arrays() {
  for (const auto& each : std::exchange(begun_, {}))
    if (const auto ordering = each.lock()) end_late(ordering);
  for (const auto& ordering : std::exchange(under_way_, {})) release_after(stream_, ordering);
}

void DeviceCollectives::release_arrays() {
  release_reached();
  while (!under_way_.empty() && under_way_.front()->end->reached()) under_way_.pop_front();
}

// Keeps the host less than two marks ahead of the device. A launch into a full stream would block in the driver and
// ignore Ctrl-C, whereas this wait can be interrupted.
void DeviceCollectives::limit_lead(Deadline deadline, std::string_view operation) {
  if (++operations_ % kMarkEvery != 0) return;
  mark_.wait(deadline, operation);
  mark_.record(stream_.handle());
}

bool DeviceCollectives::finish(Deadline deadline) {
  try {
    const OnStream on(&stream_);
    stream_.synchronize(deadline, "close");
  } catch (const std::exception&) {
    return false;
  }
  under_way_.clear();
  release_reached();
  return true;
}

bool DeviceCollectives::close(Deadline deadline) {
  if (!finish(deadline)) {
    keep_arrays();
    return false;
  }
  try {
    const OnStream on(&stream_);
    const RelaxedCapture relaxed;
    runner_.trim(0);
    pinned_.trim();
    for (const auto& staging : {&world_, &node_})
      if (*staging) (*staging)->close();
    if (finish(deadline)) device_runtime().trim_pool();
  } catch (const DeviceError&) {
    // A communicator must close even if its device has failed.
  }
  return true;
}

bool DeviceCollectives::abandon() {
  memories_->abort();  // This comes first, since any CUDA call may block until the kernels have given up.
  std::optional<OnStream> on;
  try {
    on.emplace(&stream_);
  } catch (const DeviceError&) {
    // The CUDA context is lost, but the host's transfers must still end.
  }
  runner_.abandon();
  for (const auto& staging : {&world_, &node_})
    if (*staging) (*staging)->abandon();
  const bool is_done = finish(Deadline::after(kAbandonTimeout));
  if (!is_done) keep_arrays();
  return is_done;
}

}  // namespace pycoll

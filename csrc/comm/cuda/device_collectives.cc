#include "comm/cuda/device_collectives.h"

#include <optional>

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
  abandon();
}

void DeviceCollectives::run(Call& call, Deadline deadline) {
  const OnStream on(&stream_, deadline, name_of(call.kind));
  const RelaxedCapture relaxed;
  if (!call.is_resumed) {
    release_arrays();
    if (!call.ordering->captured) limit_lead(deadline, name_of(call.kind));
    call.ordering->begin(stream_);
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
  call.ordering->finish(stream_, deadline, name_of(call.kind));
  if (call.ordering->asynchronous) under_way_.push_back(call.ordering);
}

void DeviceCollectives::release_arrays() {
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
  return true;
}

bool DeviceCollectives::close(Deadline deadline) {
  if (!finish(deadline)) return false;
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

void DeviceCollectives::abandon() {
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
  finish(Deadline::after(kAbandonTimeout));  // If this fails, so has the device, and nothing runs there any more.
}

}  // namespace pycoll

#include "device/staging.h"

#include <sched.h>

#include <algorithm>

#include "core/error.h"
#include "core/interrupt.h"
#include "transport/device_memory.h"

namespace pycoll {
namespace {

constexpr size_t kSegmentBytes = 512 << 10;
constexpr size_t kLeastPassedBytes = 128 << 10;
constexpr size_t kDepth = 8;               // segments in flight per message; a thread may stall for milliseconds
constexpr size_t kStagedBytes = 16 << 20;  // above this a message has one segment under way
constexpr double kStagingLook = 0.02;      // seconds between two checks for failures

// Whether segments go to the transport in device memory. On a slow network they do not, since its pieces are so short
// that a copy of each from the device would cost more than it saves.
bool passes_on(const Transport& inner, const DeviceStream& stream) {
  return inner.takes(stream.device()) && inner.pipeline().bytes >= kLeastPassedBytes;
}

}  // namespace

Staging::Staging(Transport& inner, DeviceStream& stream, std::unique_ptr<DeviceBounce> bounce)
    : Transport(inner.rank(), inner.size()),
      inner_(inner),
      stream_(stream),
      to_host_(stream.add_side_stream()),
      to_device_(stream.add_side_stream()),
      bounce_(std::move(bounce)) {}

// A message is two segments long, so that the copy of one overlaps the transfer of the other.
Pipeline Staging::pipeline() const {
  return {2 * kSegmentBytes, kDepth};
}

Transport::Ticket Staging::post_typed(int peer, TypedBytes bytes, Traffic traffic) {
  to_host_.follow(stream_);  // It may still compute the data.
  return post({const_cast<std::byte*>(bytes.data()), bytes.size(), peer, traffic, true, bytes.dtype});
}

Transport::Ticket Staging::post_recv(int peer, Bytes bytes, Traffic traffic) {
  to_device_.follow(stream_);  // It may still read the old contents.
  return post({bytes.data(), bytes.size(), peer, traffic, false});
}

Transport::Ticket Staging::post(Transfer transfer) {
  inner_.account(transfer.sending ? transfer.bytes : 0);
  ++last_;
  if (transfer.bytes) lines_[{transfer.peer, transfer.traffic, transfer.sending}].push_back(last_);
  transfers_.emplace(last_, std::move(transfer));
  progress();
  return last_;
}

void Staging::progress() {
  while (!landed_.empty() && landed_.front().copied->reached()) {
    landed_bytes_ -= landed_.front().bytes;
    landed_.front().pool->give_back(landed_.front().memory, landed_.front().bytes);
    events_.push_back(std::move(landed_.front().copied));
    landed_.pop_front();
  }
  for (auto& [key, line] : lines_) advance(line);
}

// Segments begin, are posted, and end in the order of their messages.
void Staging::advance(std::deque<Ticket>& line) {
  bool all_begun = true, all_posted = true;
  for (const Ticket ticket : line) {
    Transfer& transfer = transfers_.at(ticket);
    while (all_begun && transfer.begun < transfer.bytes && may_begin(transfer, ticket == line.front())) begin(transfer);
    all_begun &= transfer.begun == transfer.bytes;
    if (all_posted) post_copied(transfer);
    all_posted &= all_begun && (transfer.segments.empty() || transfer.segments.back().posted);
    end_segments(transfer);
  }
  std::erase_if(line, [this](Ticket ticket) { return complete(ticket); });
}

// The first message of a queue always gets one segment, so that ranks cannot deadlock over pinned memory. It may wait
// for this rank's device, which depends on nobody.
bool Staging::may_begin(const Transfer& transfer, bool first) const {
  if (transfer.segments.empty() && first) return !is_device_behind();
  return transfer.segments.size() < kDepth && pinned_.taken() + on_device_.taken() < kStagedBytes;
}

bool Staging::is_device_behind() const {
  return landed_bytes_ >= kStagedBytes / 2;
}

Staging::Segment Staging::take_segment(size_t bytes) {
  try {
    if (passes_on(inner_, stream_)) return {&on_device_, on_device_.take(bytes), bytes, nullptr};
  } catch (const DeviceError&) {  // The device is full. The peer need not know where a segment lies.
  }
  return {&pinned_, pinned_.take(bytes), bytes, nullptr};
}

void Staging::begin(Transfer& transfer) {
  const size_t most = passes_on(inner_, stream_) ? DeviceMemory::kLongestSegment : kSegmentBytes;
  const size_t bytes = std::min(most, transfer.bytes - transfer.begun);
  Segment segment = take_segment(bytes);
  if (transfer.sending) {
    device_runtime().copy(segment.memory, transfer.data + transfer.begun, bytes, to_host_.handle());
    segment.copied = mark(to_host_);
  }
  if (segment.copied) ++copying_;
  transfer.begun += bytes;
  transfer.segments.push_back(std::move(segment));
}

void Staging::post_copied(Transfer& transfer) {
  for (Segment& segment : transfer.segments) {
    if (segment.posted) continue;
    if (segment.copied) {
      if (!segment.copied->reached()) return;
      events_.push_back(std::move(segment.copied));
      --copying_;
    }
    const Bytes bytes(segment.memory, segment.bytes);
    const Traffic traffic = passes_on(inner_, stream_) ? DeviceMemory::kDeviceTraffic : transfer.traffic;
    segment.ticket = transfer.sending ? inner_.post_typed(transfer.peer, {bytes, transfer.dtype}, traffic)
                                      : inner_.post_recv(transfer.peer, bytes, traffic);
    segment.posted = true;
  }
}

void Staging::end_segments(Transfer& transfer) {
  while (!transfer.segments.empty()) {
    Segment& segment = transfer.segments.front();
    if (!segment.posted || !inner_.test(segment.ticket)) return;
    const size_t bytes = segment.bytes;
    if (transfer.sending) {
      segment.pool->give_back(segment.memory, bytes);
    } else {
      device_runtime().copy(transfer.data + transfer.ended, segment.memory, bytes, to_device_.handle());
      segment.copied = mark(to_device_);
      landed_.push_back(std::move(segment));
      landed_bytes_ += bytes;
    }
    transfer.segments.pop_front();
    transfer.ended += bytes;
  }
}

std::unique_ptr<DeviceEvent> Staging::mark(DeviceStream& stream) {
  if (events_.empty()) events_.push_back(std::make_unique<DeviceEvent>());
  std::unique_ptr<DeviceEvent> event = std::move(events_.back());
  events_.pop_back();
  event->record(stream.handle());
  return event;
}

bool Staging::complete(Ticket ticket) {
  const Transfer& transfer = transfers_.at(ticket);
  return transfer.ended == transfer.bytes;
}

bool Staging::test(Ticket ticket) {
  progress();
  if (!complete(ticket)) return false;
  if (!transfers_.at(ticket).sending) stream_.follow(to_device_);
  transfers_.erase(ticket);
  return true;
}

void Staging::wait(Ticket ticket, Deadline deadline) {
  wait_until(
      [&] {
        progress();
        return complete(ticket);
      },
      transfers_.at(ticket).peer, deadline);
  test(ticket);
}

// A finished copy does not wake the inner transport, so that must not sleep while copies are pending.
void Staging::wait_until(const std::function<bool()>& ready, int peer, Deadline deadline) {
  auto last_check = Deadline::Clock::now();
  const auto awaits_copies = [this] { return copying_ > 0 || is_device_behind(); };
  for (Deadline copy_deadline = deadline.renewed(); !ready();) {
    if (!awaits_copies()) {
      inner_.wait_until([&] { return ready() || awaits_copies(); }, peer, deadline);
      copy_deadline = deadline.renewed();
      continue;
    }
    sched_yield();  // It does not sleep, since messages advance only while they are polled.
    const auto now = Deadline::Clock::now();
    if (now - last_check < std::chrono::duration<double>(kStagingLook)) continue;
    last_check = now;
    poll_interrupt();
    inner_.peers().check_deaths(ready);  // The peer may have left, since this rank waits only for its own device.
    PYCOLL_CHECK_AS(Timeout, !copy_deadline.passed() || ready(), "rank ", inner_.peers().world_rank(rank()),
                    "'s CUDA device had not copied a message when the time was over");
  }
}

void Staging::abandon() {
  inner_.abandon();
  stream_.join_side_streams();
  for (const auto& [ticket, transfer] : transfers_)
    for (const Segment& segment : transfer.segments)
      if (segment.pool == &on_device_) on_device_.leak(segment.memory);
  transfers_.clear();
  lines_.clear();
  copying_ = 0;
}

}  // namespace pycoll

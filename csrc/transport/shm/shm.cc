#include "transport/shm/shm.h"

#include <cstring>

#include "trace/phases.h"

namespace pycoll {
namespace {

// Ranks try at the first barrier to read their peers, and show the outcome at the second: by then all know of all.
constexpr uint32_t kProbeBarriers = 2;

// Looks within which peers come that come together; only a rank that waits longer runs the progress hook.
constexpr int kFreeLooks = 50;
// Looks after which a rank shows that it waits: fewer than any makes before it gives its core away.
constexpr int kShownLooks = 18;

// Seconds between probes, and at least, if cores seem to have moved. One takes 0.02 to 0.1 ms; where ranks share cores
// they wait for each other in it.
constexpr double kEvery = 0.05, kLeast = 0.01, kEveryCrowded = 0.25;

constexpr size_t kChannelsMost = size_t(1) << 30;  // of address space, for all channels of a node

constexpr shm::Slots slots_of(int size) {
  const size_t channels = 2 * size_t(size) * size_t(size);
  return {std::clamp(kChannelsMost / (channels * shm::kDepth) / 4096 * 4096, size_t(4096), size_t(64 << 10)),
          shm::kDepth};
}

constexpr size_t page(size_t bytes) {
  return (bytes + 4095) / 4096 * 4096;
}

constexpr size_t bytes_of(const shm::Slots& slots) {
  return page(sizeof(shm::Channel)) + slots.count * slots.bytes;
}

size_t arrivals_offset(int size) {
  return page(ControlBlock::bytes(size));
}
size_t flags_offset(int size) {
  return arrivals_offset(size) + 2 * sizeof(Arrival) * size_t(size);
}
size_t bounce_offset(int size) {
  return page(flags_offset(size) + sizeof(shm::ProbeFlags) * size_t(size));
}
size_t channels_offset(int size) {
  return bounce_offset(size) + shm::kBounceBytes * size_t(size);
}

// This core will write the line, which others may have: asks for it early.
void own_soon(const void* line) {
#if defined(__x86_64__)
  asm volatile("prefetchw %0" ::"m"(*static_cast<const char*>(line)));
#else
  __builtin_prefetch(line, 1);
#endif
}

// A rank that has slept finds all there at once, and knows only that `seen` was late. Who has not waited came last.
int last_of(Arrivals arrivals, int seen, int size) {
  for (int peer = seen; peer < size; ++peer)
    if (!arrivals[peer].waits.load(std::memory_order_relaxed)) return peer;
  return seen;
}

}  // namespace

size_t ShmTransport::segment_bytes(int size) {
  const size_t pairs = size_t(size) * size_t(size);
  return channels_offset(size) + pairs * (2 * bytes_of(slots_of(size)) + bytes_of(shm::kMembershipSlots));
}

ShmTransport::ShmTransport(std::shared_ptr<Segment> segment, int rank, std::vector<Member> members, int cores)
    : Transport(rank, int(members.size())),
      segment_(std::move(segment)),
      control_(segment_->data(), rank, std::move(members), cores),
      probe_flags_(reinterpret_cast<shm::ProbeFlags*>(segment_->data() + flags_offset(size()))),
      bounce_(segment_->data() + bounce_offset(size())),
      channels_(segment_->data() + channels_offset(size())),
      slots_(slots_of(size())),
      crowded_(size() > cores),
      pace_(crowded_ ? kEveryCrowded : kEvery, crowded_ ? kEveryCrowded : kLeast),
      probed_array_(shm::kProbedBytes / sizeof(uint64_t)) {
  for (int peer = 0; peer < size(); ++peer)
    for (const Traffic traffic : {Traffic::collective, Traffic::p2p, Traffic::membership})
      for (const bool sending : {false, true}) queues_.push_back({{}, peer, traffic, sending});
  arrivals_ = reinterpret_cast<Arrival*>(segment_->data() + arrivals_offset(size()));
  probed_array_[0] = reinterpret_cast<uint64_t>(probed_array_.data());
  probe_flags_[rank].memory.store(probed_array_[0], std::memory_order_release);
  read_environment();
}

void ShmTransport::barrier(Deadline deadline) {
  const uint32_t barrier = ++barriers_;
  const Arrivals arrivals = arrivals_of(barrier);
  Arrival& own = arrivals[rank()];
  own.can = uint8_t((reads_private_ ? shm::kReadsPrivate : 0) | (control_.reached() ? shm::kIsReached : 0));
  own.chosen = uint8_t(choices() | (asking_ ? shm::kProbe : 0));
  own.waits.store(false, std::memory_order_relaxed);
  own.barrier.store(barrier, std::memory_order_release);
  const auto late = [&] {
    std::vector<int> ranks;
    for (int peer = 0; peer < size(); ++peer)
      if (arrivals[peer].barrier.load(std::memory_order_acquire) != barrier) ranks.push_back(peer);
    return ranks;
  };
  trace::Phases* const phases = trace::Phases::current;
  if (phases) phases->begin_wait(trace::kNobody);
  int last = trace::kNobody;
  for (int peer = 0; peer < size(); ++peer) {
    const std::atomic<uint32_t>& arrived = arrivals[peer].barrier;
    int looks = 0;
    const auto ready = [&] {
      if (arrived.load(std::memory_order_acquire) == barrier) return true;
      if (++looks > kFreeLooks) run_progress_hook();
      if (looks == kShownLooks && size() > 2) own.waits.store(true, std::memory_order_relaxed);
      return false;
    };
    control_.wait_for(ready, late, deadline);
    if (looks) last = peer;
  }
  if (size() > 2 && own.waits.load(std::memory_order_relaxed)) last = last_of(arrivals, last, size());
  last_to_come_ = last == trace::kNobody ? last : control_.world_rank(last);
  if (phases) phases->end_wait(last_to_come_);
  // Nobody could go on before the last one came, and that one is here: it is soon enough to wake sleepers now, when the
  // fence that this takes no longer waits for the store above.
  control_.notify_all();
  own_soon(&arrivals_of(barrier + 1)[rank()]);
  chosen_ = arrivals[0].chosen;
  if (barrier <= kProbeBarriers) learn_abilities(arrivals);
  if (chosen_ & shm::kProbe) probe(deadline);
}

size_t ShmTransport::allocate(size_t bytes) {
  const size_t lines = (bytes + shm::kLine - 1) / shm::kLine * shm::kLine;
  if (*allocated_ + lines > shm::kBounceBytes) *allocated_ = 0;
  const size_t place = *allocated_;
  *allocated_ += lines;
  return place;
}

shm::Channel& ShmTransport::channel(int from, int to, Traffic traffic) {
  const size_t pair = size_t(from) * size_t(size()) + size_t(to), pairs = size_t(size()) * size_t(size());
  const size_t place = traffic == Traffic::membership
                           ? 2 * pairs * bytes_of(slots_) + pair * bytes_of(shm::kMembershipSlots)
                           : (2 * pair + size_t(traffic)) * bytes_of(slots_);
  return *reinterpret_cast<shm::Channel*>(channels_ + place);
}

std::byte* ShmTransport::slot(int from, int to, Traffic traffic, uint32_t index) {
  return reinterpret_cast<std::byte*>(&channel(from, to, traffic)) + page(sizeof(shm::Channel)) +
         (index & (slots(traffic).count - 1)) * slots(traffic).bytes;
}

Transport::Ticket ShmTransport::post(Queue& queue, std::byte* data, size_t bytes) {
  Ticket ticket;
  if (free_.empty()) {
    ticket = transfers_.size();
    transfers_.emplace_back();
  } else {
    ticket = free_.back();
    free_.pop_back();
  }
  transfers_[ticket] = {data, bytes, 0, queue.peer, false};
  if (queue.tickets.empty()) active_.push_back(size_t(&queue - queues_.data()));
  queue.tickets.push_back(ticket);
  progress();
  return ticket;
}

Transport::Ticket ShmTransport::post_send(int peer, ConstBytes bytes, Traffic traffic) {
  // Read only; a transfer has one pointer for both directions.
  return post(queues_[size_t((peer * kTraffics + int(traffic)) * 2 + 1)], const_cast<std::byte*>(bytes.data()),
              bytes.size());
}

Transport::Ticket ShmTransport::post_recv(int peer, Bytes bytes, Traffic traffic) {
  return post(queues_[size_t((peer * kTraffics + int(traffic)) * 2)], bytes.data(), bytes.size());
}

void ShmTransport::notify(const Queue& queue) {
  if (queue.traffic == Traffic::collective) {
    control_.notify(queue.peer);
  } else {
    control_.notify_of_message(queue.peer);
  }
}

// Fills free slots with the first message of the queue; true if it is all sent.
bool ShmTransport::push(Queue& queue) {
  Transfer& transfer = transfers_[queue.tickets.front()];
  shm::Channel& to = channel(rank(), queue.peer, queue.traffic);
  bool moved = false;
  uint32_t filled = to.filled.load(std::memory_order_relaxed);
  const shm::Slots slots = this->slots(queue.traffic);
  while (!transfer.complete && filled - to.emptied.load(std::memory_order_acquire) < slots.count) {
    const size_t bytes = std::min(slots.bytes, transfer.bytes - transfer.done);
    if (bytes) std::memcpy(slot(rank(), queue.peer, queue.traffic, filled), transfer.data + transfer.done, bytes);
    to.bytes[filled & (slots.count - 1)] = uint32_t(bytes);
    to.filled.store(++filled, std::memory_order_release);
    transfer.done += bytes;
    transfer.complete = transfer.done == transfer.bytes;
    moved = true;
  }
  if (moved) notify(queue);
  return transfer.complete;
}

// Empties full slots into the first message of the queue; true if it is all there.
bool ShmTransport::pull(Queue& queue) {
  Transfer& transfer = transfers_[queue.tickets.front()];
  shm::Channel& from = channel(queue.peer, rank(), queue.traffic);
  bool moved = false;
  uint32_t emptied = from.emptied.load(std::memory_order_relaxed);
  while (!transfer.complete && from.filled.load(std::memory_order_acquire) != emptied) {
    const size_t bytes = from.bytes[emptied & (slots(queue.traffic).count - 1)];
    PYCOLL_CHECK_AS(TransportError, bytes <= transfer.bytes - transfer.done, "shm: rank ", control_.world_rank(rank()),
                    " got ", bytes, " bytes from rank ", control_.world_rank(queue.peer), ", wanted at most ",
                    transfer.bytes - transfer.done);
    if (bytes) std::memcpy(transfer.data + transfer.done, slot(queue.peer, rank(), queue.traffic, emptied), bytes);
    from.emptied.store(++emptied, std::memory_order_release);
    transfer.done += bytes;
    transfer.complete = transfer.done == transfer.bytes;
    moved = true;
  }
  if (moved) notify(queue);
  return transfer.complete;
}

void ShmTransport::progress() {
  for (size_t i = 0; i < active_.size();) {
    Queue& queue = queues_[active_[i]];
    while (!queue.tickets.empty() && (queue.sending ? push(queue) : pull(queue))) queue.tickets.pop_front();
    if (queue.tickets.empty()) {
      active_[i] = active_.back();
      active_.pop_back();
    } else {
      ++i;
    }
  }
}

bool ShmTransport::test(Ticket ticket) {
  if (!transfers_[ticket].complete) progress();
  if (!transfers_[ticket].complete) return false;
  free_.push_back(ticket);
  return true;
}

void ShmTransport::wait(Ticket ticket, Deadline deadline) {
  const Transfer& transfer = transfers_[ticket];
  const auto complete = [&] {
    if (!transfer.complete) progress();
    return transfer.complete;
  };
  wait_until(complete, transfer.peer, deadline);
  free_.push_back(ticket);
}

void ShmTransport::wait_until(const std::function<bool()>& ready, int peer, Deadline deadline) {
  const auto ready_or_progress = [&] {
    if (ready()) return true;
    run_progress_hook();
    return false;
  };
  control_.wait_for(ready_or_progress, [&] { return std::vector<int>{peer}; }, deadline);
}

void ShmTransport::abandon() {
  for (Queue& queue : queues_)
    if (queue.traffic != Traffic::membership) queue.tickets.clear();
  std::erase_if(active_, [this](size_t index) { return queues_[index].tickets.empty(); });
}

}  // namespace pycoll

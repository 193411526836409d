#include "transport/shm/shm.h"

#include <bit>
#include <cstring>

#include "core/prefetch.h"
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
// Survivors' messages all have room: a rank may have ended when another one reads what it had said.
constexpr size_t kMembershipRing = 256 << 10;
constexpr size_t kLongStride = 32 << 10;  // bytes of long messages after which a wait begins anew
// From here on a message does not stay in the caches beside its original, and is written past them.
constexpr size_t kUncachedBytes = 8 << 20;

size_t ring_of(int size, Traffic traffic) {
  if (traffic == Traffic::membership) return kMembershipRing;
  const size_t channels = 2 * size_t(size) * size_t(size);
  return std::clamp(std::bit_ceil(kChannelsMost / channels), size_t(16 << 10), size_t(256 << 10));
}

// Of all channels from one rank to another that come before this traffic class.
size_t bytes_before(int size, int traffic) {
  size_t bytes = 0;
  for (int before = 0; before < traffic; ++before) bytes += shm::Channel::bytes_of(ring_of(size, Traffic(before)));
  return bytes;
}

constexpr size_t page(size_t bytes) {
  return (bytes + 4095) / 4096 * 4096;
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
  return bounce_offset(size) + shm::kBounceStride * size_t(size);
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
  return channels_offset(size) + pairs * bytes_before(size, kTraffics);
}

ShmTransport::ShmTransport(std::shared_ptr<Segment> segment, int rank, std::vector<Member> members, int cores)
    : Transport(rank, int(members.size())),
      segment_(std::move(segment)),
      control_(segment_->data(), rank, std::move(members), cores),
      probe_flags_(reinterpret_cast<shm::ProbeFlags*>(segment_->data() + flags_offset(size()))),
      bounce_(segment_->data() + bounce_offset(size())),
      crowded_(size() > cores),
      pace_(crowded_ ? kEveryCrowded : kEvery, crowded_ ? kEveryCrowded : kLeast),
      probed_array_(shm::kProbedBytes / sizeof(uint64_t)),
      moved_(size_t(size())) {
  for (int peer = 0; peer < size(); ++peer)
    for (const Traffic traffic : {Traffic::collective, Traffic::p2p, Traffic::membership})
      for (const bool sending : {false, true})
        queues_.push_back(
            {{}, sending ? channel(rank, peer, traffic) : channel(peer, rank, traffic), peer, traffic, sending});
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
  prefetch_to_write(&arrivals_of(barrier + 1)[rank()]);
  chosen_ = arrivals[0].chosen;
  if (barrier <= kProbeBarriers) learn_abilities(arrivals);
  if (chosen_ & shm::kProbe) probe(deadline);
}

size_t ShmTransport::allocate(size_t bytes) {
  const size_t lines = (bytes + shm::kLine - 1) / shm::kLine * shm::kLine;
  // One word has the places in both rings, so that take_back() restores both.
  const bool is_short = lines <= shm::kShortMost;
  const size_t shift = is_short ? 32 : 0, ring = is_short ? shm::kShortRing : shm::kBounceBytes;
  size_t place = uint32_t(allocated_ >> shift);
  if (place + lines > ring) place = 0;
  allocated_ = (allocated_ & ~(size_t(UINT32_MAX) << shift)) | (place + lines) << shift;
  if (!is_short) return place;
  // The next call is likely to be as long as this one.
  for (size_t at = place + lines; at < place + 2 * lines; at += shm::kLine)
    prefetch_to_write(bounce(rank(), shm::kBounceBytes + at % ring));
  return shm::kBounceBytes + place;
}

shm::Channel ShmTransport::channel(int from, int to, Traffic traffic) const {
  const size_t pair = size_t(from) * size_t(size()) + size_t(to), pairs = size_t(size()) * size_t(size());
  const size_t ring = ring_of(size(), traffic);
  const size_t place = pairs * bytes_before(size(), int(traffic)) + pair * shm::Channel::bytes_of(ring);
  return {segment_->data() + channels_offset(size()) + place, ring};
}

Transport::Ticket ShmTransport::post(int peer, Traffic traffic, bool sending, ConstBytes bytes, bool followed) {
  Queue& queue = queue_of(peer, traffic, sending);
  Ticket ticket;
  if (free_.empty()) {
    ticket = transfers_.size();
    transfers_.emplace_back();
  } else {
    ticket = free_.back();
    free_.pop_back();
  }
  const bool offered = sending && offers(bytes, true);
  transfers_[ticket] = {const_cast<std::byte*>(bytes.data()), bytes.size(), 0, peer, false, false, followed, offered};
  if (queue.tickets.empty()) active_.push_back(size_t(&queue - queues_.data()));
  queue.tickets.push_back(ticket);
  progress();
  return ticket;
}

Transport::Ticket ShmTransport::post_send(int peer, ConstBytes bytes, Traffic traffic) {
  return post(peer, traffic, true, bytes, false);
}

Transport::Ticket ShmTransport::post_header(int peer, ConstBytes bytes, Traffic traffic) {
  return post(peer, traffic, true, bytes, true);
}

bool ShmTransport::has_room(int peer, size_t bytes) {
  Queue& queue = queue_of(peer, Traffic::p2p, true);
  return queue.tickets.empty() && queue.channel.has_room(bytes + 3 * shm::kLine);  // for header, length and padding
}

Transport::Ticket ShmTransport::post_recv(int peer, Bytes bytes, Traffic traffic) {
  return post(peer, traffic, false, bytes, false);
}

void ShmTransport::notify(const Queue& queue) {
  if (queue.traffic == Traffic::collective) {
    control_.notify(queue.peer);
  } else {
    control_.notify_of_message(queue.peer);
  }
}

// Writes what there is room for of the first message of the queue; true if it is all sent.
bool ShmTransport::push(Queue& queue) {
  Transfer& transfer = transfers_[queue.tickets.front()];
  shm::Channel& to = queue.channel;
  if (!transfer.begun)
    transfer.begun =
        transfer.offered ? to.write_offer({transfer.data, transfer.bytes}) : to.write_length(transfer.bytes);
  if (const auto taken = transfer.begun && transfer.offered ? to.taken() : std::nullopt) {
    transfer.offered = false;
    transfer.complete = *taken;
  }
  while (transfer.begun && !transfer.offered && !transfer.complete) {
    const size_t rest = transfer.bytes - transfer.done;
    const size_t bytes = to.write({transfer.data + transfer.done, rest}, bounce_stores());
    if (rest && !bytes) break;
    transfer.done += bytes;
    if (transfer.bytes > kLongStride) moved_[size_t(queue.peer)] += bytes;
    transfer.complete = bytes == rest;
    if (transfer.complete) to.end_message();
    if (transfer.complete && transfer.followed) return true;
    if (to.publish()) notify(queue);
  }
  if (to.publish()) notify(queue);  // A header that has filled the ring must not wait for what follows it.
  return transfer.complete;
}

// Reads what has come of the first message of the queue; true if it is all there.
bool ShmTransport::pull(Queue& queue) {
  Transfer& transfer = transfers_[queue.tickets.front()];
  shm::Channel& from = queue.channel;
  if (!transfer.begun) {
    const auto head = from.read_head();
    if (!head) return false;
    PYCOLL_CHECK_AS(TransportError, head->bytes == transfer.bytes, "shm: rank ", control_.world_rank(rank()), " got ",
                    head->bytes, " bytes from rank ", control_.world_rank(queue.peer), ", wanted ", transfer.bytes);
    transfer.begun = true;
    if (head->address) transfer.complete = take_offer(queue, {transfer.data, transfer.bytes}, head->address);
  }
  const Stores stores = transfer.bytes >= kUncachedBytes ? Stores::streaming : Stores::ordinary;
  while (!transfer.complete) {
    const size_t rest = transfer.bytes - transfer.done;
    const size_t bytes = rest ? from.read({transfer.data + transfer.done, rest}, stores) : 0;
    if (rest && !bytes) break;
    transfer.done += bytes;
    if (transfer.bytes > kLongStride) moved_[size_t(queue.peer)] += bytes;
    transfer.complete = bytes == rest;
    if (transfer.complete) from.end_message();
    from.give_back();
    notify(queue);
  }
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
  // While a long message moves, each stall is a wait of its own: else the rank would soon sleep in every one.
  for (bool done = false; !done;) {
    const uint64_t before = peer == kAnySource ? 0 : moved_[size_t(peer)];
    const auto ready_or_moved = [&] {
      if ((done = ready())) return true;
      run_progress_hook();
      return peer != kAnySource && moved_[size_t(peer)] - before >= kLongStride && !deadline.passed();
    };
    control_.wait_for(ready_or_moved, [&] { return std::vector<int>{peer}; }, deadline);
  }
}

void ShmTransport::abandon() {
  for (Queue& queue : queues_) {
    if (queue.traffic == Traffic::membership) continue;
    if (queue.sending && !queue.tickets.empty()) queue.channel.withdraw();
    queue.tickets.clear();
  }
  std::erase_if(active_, [this](size_t index) { return queues_[index].tickets.empty(); });
}

}  // namespace pycoll

#include "transport/shm/shm.h"

#include <algorithm>
#include <bit>
#include <cstring>
#include <numeric>

#include "core/memory_owner.h"
#include "core/pages.h"
#include "core/prefetch.h"
#include "trace/phases.h"

namespace pycoll {
namespace {

// Ranks test at the first barrier whether they can read their peers, and publish the outcome at the second.
constexpr uint32_t kProbeBarriers = 2;

// The polls before a wait runs the progress hook. Peers that arrive together do so sooner, and no rank sleeps sooner.
constexpr int kFreeLooks = 19;
// The polls after which a rank publishes that it waits. No rank yields its core sooner.
constexpr int kShownLooks = 18;

// The usual seconds between probes, and the minimum when ranks seem to have moved. A probe takes 0.02 to 0.1 ms; ranks
// that share cores wait for each other in it.
constexpr double kEvery = 0.05, kLeast = 0.01, kEveryCrowded = 0.25;

// Where many ranks share cores, more ranks that sum add no speed, and each has to map a page of every other's buffer.
constexpr size_t kLeastSummed = 16 << 10;

constexpr size_t kLongStride = 32 << 10;  // bytes of long messages after which a wait begins anew
// The size from which a message and its original do not fit the caches, so that it is written with streaming stores.
constexpr size_t kUncachedBytes = 8 << 20;

// Seconds without progress after which a receiver counts as busy. One that only waits for a core is mostly back by
// then.
constexpr double kBusy = 0.01;

// Returns the rank that arrived last: the first from `seen` on that has not waited. A rank that has slept finds all
// present at once, and knows only that `seen` was late.
int last_of(Arrivals arrivals, int seen, int size) {
  for (int peer = seen; peer < size; ++peer)
    if (!arrivals[peer].waits.load(std::memory_order_relaxed)) return peer;
  return seen;
}

}  // namespace

ShmTransport::ShmTransport(std::shared_ptr<Segment> segment, int rank, std::vector<Member> members, int cores)
    : Transport(rank, int(members.size())),
      segment_(std::move(segment)),
      layout_(size()),
      control_(segment_->data(), rank, std::move(members), cores),
      tree_(segment_->data() + layout_.tree, rank, size()),
      probe_flags_(reinterpret_cast<shm::ProbeFlags*>(segment_->data() + layout_.flags)),
      bounce_(segment_->data() + layout_.bounce),
      crowded_(size() > cores),
      many_(size() > shm::kFewRanks),
      bounce_stride_(many_ && crowded_ ? 2 * kCrowdedBlock : shm::kBounceStride),
      pace_(crowded_ ? kEveryCrowded : kEvery, crowded_ ? kEveryCrowded : kLeast),
      probed_array_(shm::kProbedBytes / sizeof(uint64_t)),
      moved_(size_t(size())),
      queues_(2 * kTraffics * size_t(size())) {
  arrivals_ = reinterpret_cast<Arrival*>(segment_->data() + layout_.arrivals);
  has_common_ = many_;
  probed_array_[0] = reinterpret_cast<uint64_t>(probed_array_.data());
  probe_flags_[rank].memory.store(probed_array_[0], std::memory_order_release);
  read_environment();
}

std::vector<int> ShmTransport::late(Arrivals arrivals) const {
  std::vector<int> ranks;
  for (int peer = 0; peer < size(); ++peer)
    if (arrivals[peer].barrier.load(std::memory_order_acquire) != barriers_) ranks.push_back(peer);
  return ranks;
}

[[gnu::always_inline]] inline void ShmTransport::barrier_of_few(Arrivals arrivals, Deadline deadline) {
  const uint32_t barrier = barriers_;
  Arrival& own = arrivals[rank()];
  trace::Phases* const phases = trace::Phases::current;
  if (phases) phases->begin_wait(trace::kNobody);
  int last = trace::kNobody;
  for (int peer = 0; peer < size(); ++peer) {
    const std::atomic<uint32_t>& arrived = arrivals[peer].barrier;
    int polls = 0;
    const auto ready = [&] {
      if (arrived.load(std::memory_order_acquire) == barrier) return true;
      if (++polls > kFreeLooks) run_progress_hook();
      if (polls == kShownLooks && size() > 2) own.waits.store(true, std::memory_order_relaxed);
      return false;
    };
    control_.wait_for(ready, [&] { return late(arrivals); }, deadline);
    if (polls) last = peer;
  }
  if (size() > 2 && own.waits.load(std::memory_order_relaxed)) last = last_of(arrivals, last, size());
  last_to_come_ = last == trace::kNobody ? last : control_.world_rank(last);
  if (phases) phases->end_wait(last_to_come_);
  // Sleepers are woken only now. None could proceed before the last arrival, and by now the fence no longer has to wait
  // for the store above.
  control_.notify_all();
}

[[gnu::always_inline]] inline void ShmTransport::arrive(Arrivals arrivals, const std::function<void()>& complete) {
  Arrival& own = arrivals[rank()];
  own.can = uint8_t((reads_private_ ? shm::kReadsPrivate : 0) | (control_.reached() ? shm::kIsReached : 0));
  own.chosen = uint8_t(choices() | (asking_ ? shm::kProbe : 0));
  own.waits.store(false, std::memory_order_relaxed);
  if (many_ && tree_.arrive(barriers_, arrivals)) {
    if (complete && tree_.summary().agreed) complete();
    tree_.release(barriers_);
  }
  // This comes last, so that a rank which dies on its way up the tree still counts as awaited.
  own.barrier.store(barriers_, std::memory_order_release);
}

// Inlined, since the calls would show in a short operation of few ranks.
[[gnu::always_inline]] inline void ShmTransport::pass_barrier(Deadline deadline, const std::function<void()>& complete,
                                                              Peers::Awaited awaited) {
  const bool resumes = std::exchange(is_suspended_, false);
  const uint32_t barrier = resumes ? barriers_ : ++barriers_;
  const Arrivals arrivals = arrivals_of(barrier);
  if (!resumes) arrive(arrivals, complete);
  try {
    const Peers::Waiting waiting(control_, awaited);
    many_ ? barrier_of_many(arrivals, deadline) : barrier_of_few(arrivals, deadline);
  } catch (const Suspension&) {
    is_suspended_ = true;
    throw;
  }
  prefetch_to_write(&arrivals_of(barrier + 1)[rank()]);
  chosen_ = arrivals[0].chosen;
  if (barrier <= kProbeBarriers) learn_abilities(arrivals);
  if (chosen_ & shm::kProbe) probe(deadline);
}

void ShmTransport::barrier(Deadline deadline) {
  pass_barrier(deadline, {}, Peers::Awaited::data);
}

bool ShmTransport::first_barrier(Deadline deadline, const std::function<void()>& complete) {
  pass_barrier(deadline, complete, Peers::Awaited::arrival);
  return !many_ || tree_.summary().agreed;
}

[[gnu::noinline]] void ShmTransport::barrier_of_many(Arrivals arrivals, Deadline deadline) {
  trace::Phases* const phases = trace::Phases::current;
  if (phases) phases->begin_wait(trace::kNobody);
  int polls = 0;
  const auto ready = [&] {
    if (tree_.is_released(barriers_)) return true;
    if (crowded_ || ++polls > kFreeLooks) run_progress_hook();
    return false;
  };
  control_.wait_for(ready, [&] { return late(arrivals); }, deadline);
  last_to_come_ = tree_.last() == rank() ? trace::kNobody : control_.world_rank(tree_.last());
  if (phases) phases->end_wait(last_to_come_);
  control_.notify_below(tree_.last());
}

int ShmTransport::reducers(size_t bytes, int ranks) const {
  return many_ && crowded_ ? int(std::clamp(bytes / kLeastSummed, size_t(1), size_t(ranks))) : ranks;
}

// The short slots of all ranks are adjacent, so that reading them touches few pages. `place` encodes the length and
// which of the two slots it is.
std::byte* ShmTransport::short_place(int peer, size_t place) const {
  const size_t second = place & 1, lines = place - kShortPlace - second;
  return segment_->data() + layout_.short_places + second * shm::kShortMost * (layout_.ranks + 1) +
         size_t(peer) * lines;
}

size_t ShmTransport::allocate(size_t bytes) {
  const size_t lines = (bytes + shm::kLine - 1) / shm::kLine * shm::kLine;
  // Two alternating slots suffice where no probe allocates. Ranks that share cores find nothing in the caches anyway.
  if (many_ && lines <= shm::kShortMost) return kShortPlace + lines + ((allocated_ ^= size_t(1) << 32) >> 32);
  if (many_ && crowded_) return uint32_t(allocated_ ^= kCrowdedBlock);
  // One word has the places in both rings, so that take_back() restores both.
  const bool is_short = lines <= shm::kShortMost;
  const size_t shift = is_short ? 32 : 0, ring = is_short ? shm::kShortRing : shm::kBounceBytes;
  size_t place = uint32_t(allocated_ >> shift);
  if (place + lines > ring) place = 0;
  allocated_ = (allocated_ & ~(size_t(UINT32_MAX) << shift)) | (place + lines) << shift;
  // Each call of the ring's first turn would take page faults. A group that is hardly used keeps its memory small.
  constexpr uint64_t kAllocationsBeforePopulating = 4;
  if (!is_short && !many_ && ++long_allocations_ == kAllocationsBeforePopulating)
    segment_->populate(size_t(bounce(rank(), 0) - segment_->data()), shm::kBounceBytes);
  if (!is_short) return place;
  // The next call is likely to be as long as this one.
  for (size_t at = place + lines; at < place + 2 * lines; at += shm::kLine)
    prefetch_to_write(bounce(rank(), shm::kBounceBytes + at % ring));
  return shm::kBounceBytes + place;
}

// MPI may still write here after a failure. It then keeps the segment mapped, and the survivors get a new one.
Bytes ShmTransport::host_buffer() {
  const Bytes memory{segment_->data() + layout_.bytes, std::min(kHostBufferBytes, segment_->bytes() - layout_.bytes)};
  if (!host_buffer_ && !memory.empty()) host_buffer_ = register_scratch(memory, segment_);
  return memory;
}

// Peers write to the host's buffer only once this rank has joined their operation. An RDMA adapter would go on using
// the former pages of it, and rank 0 has one if any rank does, since it always sends.
bool ShmTransport::release_buffers() {
  if (!control_.all_completed()) return false;
  segment_->discard({bounce(rank(), 0), std::min(bounce_stride_, shm::kBounceBytes)});
  if (rank() == 0 && host_buffer_ && !may_have_pinned_pages()) segment_->discard(host_buffer());
  return true;
}

std::unique_ptr<ShmTransport::Queue> ShmTransport::make_queue(int peer, Traffic traffic, bool sending) const {
  std::byte* const at =
      segment_->data() + (sending ? layout_.channel(rank(), peer, traffic) : layout_.channel(peer, rank(), traffic));
  const shm::Channel channel =
      many_ ? shm::Channel(at, shm::kOwnRing, shm::kPackedCounters) : shm::Channel(at, shm::kRingBytes);
  auto queue = std::make_unique<Queue>(Queue{{}, channel, peer, traffic, sending, many_ && !sending});
  const Bytes ring = sending ? overflow_ring(rank(), peer) : overflow_ring(peer, rank());
  if (traffic == Traffic::p2p && !ring.empty()) queue->overflow = channel.with_ring(ring);
  return queue;
}

// All pairs get equal rings of what lies behind the host's buffer. Pages that are never written cost nothing.
// One large ring for all messages would fall out of the caches, and a copy in the sender's own memory would be lost at
// its exit.
Bytes ShmTransport::overflow_ring(int from, int to) const {
  const size_t first = layout_.bytes + kHostBufferBytes, others = layout_.ranks - 1;
  if (from == to || segment_->bytes() <= first) return {};
  const size_t bytes = std::bit_floor((segment_->bytes() - first) / layout_.ranks / others);
  return {segment_->data() + first + (size_t(from) * others + size_t(to - (to > from))) * bytes, bytes};
}

shm::Doorbell ShmTransport::doorbell(int rank) const {
  const size_t channels = kTraffics * layout_.ranks;
  return {segment_->data() + layout_.doorbells + size_t(rank) * shm::Doorbell::bytes(channels), channels};
}

void ShmTransport::answer_doorbell() {
  doorbell(rank()).answer([this](size_t channel) {
    Queue& queue = queue_of(int(channel / kTraffics), Traffic(channel % kTraffics), false);
    if (std::exchange(queue.quiet, false) && !queue.tickets.empty()) active_.push_back(&queue);
  });
}

// Gives an empty channel the longest ring that can be had. One that has been used is taken before a new one, so that a
// rank's memory follows what it has under way, and not the number of peers that it has ever sent to.
void ShmTransport::lend_ring(Queue& queue) {
  if (queue.channel.ring_bytes() == shm::kRingBytes || !queue.channel.is_empty()) return;
  const auto is_idle = [](const Queue* holder) {
    return !holder || (holder->tickets.empty() && holder->channel.is_empty());
  };
  for (size_t i = 0; i < 2; ++i) {
    const shm::SegmentLayout::Pool& pool = layout_.pools_of[size_t(queue.traffic)][i];
    if (pool.ring_bytes <= queue.channel.ring_bytes()) return;
    std::deque<Queue*>& holders = holders_[size_t(queue.traffic)][i];
    const auto ring = size_t(std::ranges::find_if(holders, is_idle) - holders.begin());
    if (ring == pool.rings) continue;
    if (ring == holders.size()) holders.push_back(nullptr);
    if (holders[ring]) take_ring_back(*holders[ring]);
    if (queue.lease) *queue.lease = nullptr;
    *(queue.lease = &holders[ring]) = &queue;
    const size_t at = layout_.pools + size_t(rank()) * layout_.pool_stride + pool.offset + ring * pool.ring_bytes;
    return queue.channel.move_to({segment_->data() + at, pool.ring_bytes});
  }
}

void ShmTransport::take_ring_back(Queue& queue) {
  *std::exchange(queue.lease, nullptr) = nullptr;
  const size_t at = layout_.channel(rank(), queue.peer, queue.traffic) + shm::kPackedCounters;
  queue.channel.move_to({segment_->data() + at, shm::kOwnRing});
}

[[gnu::always_inline]] inline Transport::Ticket ShmTransport::new_ticket(const Transfer& transfer) {
  if (free_.empty()) {
    free_.push_back(transfers_.size());
    transfers_.emplace_back();
  }
  const Ticket ticket = free_.back();
  free_.pop_back();
  transfers_[ticket] = transfer;
  return ticket;
}

Transport::Ticket ShmTransport::post(int peer, Traffic traffic, bool sending, ConstBytes bytes, bool followed) {
  Queue& queue = queue_of(peer, traffic, sending);
  const bool offered = sending && offers(bytes, true);
  const Ticket ticket = new_ticket(
      {const_cast<std::byte*>(bytes.data()), bytes.size(), 0, peer, false, false, followed, offered, tag_of(traffic)});
  if (!queue.unexpected.empty() && take_unexpected(queue, ticket)) return ticket;
  if (queue.tickets.empty() && !queue.quiet) active_.push_back(&queue);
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
  if (many_ && queue.tickets.empty()) lend_ring(queue);
  return queue.tickets.empty() && queue.channel.has_room(bytes + 3 * shm::kLine);  // for header, length and padding
}

Transport::Ticket ShmTransport::post_recv(int peer, Bytes bytes, Traffic traffic) {
  return post(peer, traffic, false, bytes, false);
}

// Among many, only the channels that have rung are touched.
std::vector<int> ShmTransport::senders() {
  if (many_) answer_doorbell();
  std::vector<int> peers;
  for (int peer = 0; peer < size(); ++peer) {
    if (peer == rank() || (many_ && !queues_[2 * channel_of(peer, Traffic::p2p)])) continue;
    if (queue_of(peer, Traffic::p2p, false).to_read().has_bytes()) peers.push_back(peer);
  }
  return peers;
}

void ShmTransport::notify(const Queue& queue) {
  if (many_ && queue.sending) doorbell(queue.peer).ring(channel_of(rank(), queue.traffic));
  if (many_ && !queue.sending && !queue.channel.is_stalled()) return;
  if (queue.traffic == Traffic::collective) {
    control_.notify(queue.peer);
  } else {
    control_.notify_of_message(queue.peer);
  }
}

// Writes as much of the queue's first message as fits. Returns true once all of it is sent.
[[gnu::always_inline]] inline bool ShmTransport::write(Queue& queue, shm::Channel& to) {
  Transfer& transfer = transfers_[queue.tickets.front()];
  if (!transfer.begun)
    transfer.begun = transfer.offered ? to.write_offer({transfer.data, transfer.bytes}, transfer.tag)
                                      : to.write_length(transfer.bytes, transfer.tag);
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

// Calls write() on the channel's own ring or, if the receiver is busy, on its overflow ring.
bool ShmTransport::push(Queue& queue) {
  Transfer& transfer = transfers_[queue.tickets.front()];
  queue.overflows = queue.overflows && !queue.overflow->is_empty();
  if (!queue.overflows) {
    if (many_ && !(transfer.begun && transfer.offered)) lend_ring(queue);
    const size_t before = transfer.done;
    const bool is_sent = write(queue, queue.channel);
    if (is_sent || transfer.done != before) queue.stalled_since = 0;
    if (is_sent || !queue.overflow) return is_sent;
    const double now = Deadline::now();
    if (queue.stalled_since == 0) queue.stalled_since = now;
    if (now - queue.stalled_since < kBusy) return false;
    if (transfer.begun && transfer.offered && !queue.channel.resolve_offer()) return false;
    queue.overflows = true, queue.stalled_since = 0;
  }
  transfer.offered = false;
  return write(queue, *queue.overflow);
}

[[gnu::always_inline]] inline void ShmTransport::check_length(const Transfer& transfer, uint64_t bytes) const {
  PYCOLL_CHECK_AS(TransportError, bytes == transfer.bytes, "shm: rank ", control_.world_rank(rank()), " got ", bytes,
                  " bytes from rank ", control_.world_rank(transfer.peer), ", wanted ", transfer.bytes);
}

// Makes the receive of this message the first of the queue. If none is posted, the message gets memory of its own.
void ShmTransport::bring_forward(Queue& queue, const shm::Channel::Head& head) {
  const auto own = std::ranges::find(queue.tickets, head.tag, [&](Ticket ticket) { return transfers_[ticket].tag; });
  if (own != queue.tickets.end()) return void(std::rotate(queue.tickets.begin(), own, own + 1));
  auto memory = std::make_unique_for_overwrite<std::byte[]>(head.bytes);
  queue.tickets.push_front(
      new_ticket({memory.get(), head.bytes, 0, queue.peer, false, false, false, false, uint32_t(head.tag)}));
  queue.unexpected.push_back({queue.tickets.front(), std::move(memory)});
}

// A new receive takes over from the oldest unexpected message with its tag. False if there is none.
bool ShmTransport::take_unexpected(Queue& queue, Ticket ticket) {
  Transfer& transfer = transfers_[ticket];
  const auto found = std::ranges::find(queue.unexpected, transfer.tag,
                                       [&](const Unexpected& each) { return transfers_[each.ticket].tag; });
  if (found == queue.unexpected.end()) return false;
  const Transfer& aside = transfers_[found->ticket];
  check_length(transfer, aside.bytes);
  std::copy_n(aside.data, aside.complete ? aside.bytes : aside.done, transfer.data);
  transfer.begun = true, transfer.done = aside.done, transfer.complete = aside.complete;
  if (!aside.complete) queue.tickets.front() = ticket;
  free_.push_back(found->ticket);
  queue.unexpected.erase(found);
  return true;
}

// Reads what has come of the next message; true if it is all there. Its receive is then the first of the queue.
bool ShmTransport::pull(Queue& queue) {
  shm::Channel* from = &queue.to_read();
  std::optional<shm::Channel::Head> head;
  if (const Transfer& first = transfers_[queue.tickets.front()]; !first.begun) {
    if (!(head = from->read_head())) return false;
    if (head->tag != first.tag) bring_forward(queue, *head);
  }
  Transfer& transfer = transfers_[queue.tickets.front()];
  if (head) {
    check_length(transfer, head->bytes);
    transfer.begun = true;
    if (head->address && from->resolve_offer())
      transfer.complete = take_offer(queue, {transfer.data, transfer.bytes}, head->address);
  }
  const Stores stores = transfer.bytes >= kUncachedBytes ? Stores::streaming : Stores::ordinary;
  while (!transfer.complete) {
    const size_t rest = transfer.bytes - transfer.done;
    if (shm::Channel* const next = rest ? &queue.to_read() : from; next != from) std::exchange(from, next)->give_back();
    const size_t bytes = rest ? from->read({transfer.data + transfer.done, rest}, stores) : 0;
    if (rest && !bytes) break;
    transfer.done += bytes;
    if (transfer.bytes > kLongStride) moved_[size_t(queue.peer)] += bytes;
    transfer.complete = bytes == rest;
    if (transfer.complete) from->end_message();
    from->give_back();
    notify(queue);
  }
  return transfer.complete;
}

void ShmTransport::progress() {
  if (many_) answer_doorbell();
  for (size_t i = 0; i < active_.size();) {
    Queue& queue = *active_[i];
    while (!queue.tickets.empty() && (queue.sending ? push(queue) : pull(queue))) queue.tickets.pop_front();
    if (many_) {
      const bool stalled = !queue.tickets.empty();
      // The receiver may have made room before it could see that the sender waits for it.
      if (queue.sending && queue.channel.show_stalled(stalled) && stalled) continue;
      queue.quiet = stalled && !queue.sending;
    }
    if (queue.tickets.empty() || queue.quiet) {
      active_[i] = active_.back();
      active_.pop_back();
    } else {
      ++i;
    }
  }
}

bool ShmTransport::has_moved() {
  const uint64_t moved = std::accumulate(moved_.begin(), moved_.end(), uint64_t(0));
  return std::exchange(moved_before_, moved) != moved;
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
  for (const auto& queue : queues_) {
    if (!queue || queue->traffic == Traffic::membership) continue;
    if (queue->sending && !queue->tickets.empty()) queue->channel.withdraw();
    queue->tickets.clear();
    queue->unexpected.clear();
  }
  std::erase_if(active_, [](const Queue* queue) { return queue->tickets.empty(); });
}

}  // namespace pycoll

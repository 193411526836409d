#include "transport/mpi/mpi.h"

#include <algorithm>
#include <utility>

#include "core/background.h"
#include "core/device_runtime.h"
#include "core/memory_owner.h"
#include "transport/mpi/mpi_wait.h"

#if __has_include(<mpi-ext.h>)
#include <mpi-ext.h>  // Open MPI declares its extensions apart
#endif

namespace pycoll {
namespace {

constexpr size_t kEagerPiece = MpiQueue::kEagerPiece, kLongPiece = MpiQueue::kLongPiece;
// A user's send of up to this size does not wait for its receive, where MPI sends eager pieces at once.
constexpr size_t kBuffered = 4 << 20;
// Without staging buffers, pieces only have to fit MPI's counts and the buffers for memory that has no owner.
constexpr size_t kZeroCopyPiece = 16 << 20;
// Where the processors are the limit, they move the bytes themselves, so shorter segments only add handshakes.
constexpr size_t kLeastLongSegment = 512 << 10;

struct Tuning {
  Pipeline pipeline;
  size_t eager, piece, window;  // as MpiQueue::Limits
  int spins;                    // as wait_for_mpi()
};
// The tunings, in the order of MpiNetwork.
constexpr Tuning kTunings[] = {
    // Eager pieces keep a slow link full.
    {{kEagerPiece, 16}, kBuffered, kLongPiece, 4 << 20, 5},
    // Five eager pieces cost as much as a long one with its handshake. What delivers a message may need this core.
    // One piece travels while the other is copied, and longer ones would leave the caches in between.
    {{kLongPiece, 2, kLeastLongSegment}, 5 * kEagerPiece, kLongPiece, 2 * kLongPiece, 5},
    // A handshake costs less than a copy. One piece arrives while the other is copied, and both stay in the cache.
    {{512 << 10, 2, kLeastLongSegment}, 32 << 10, 512 << 10, 1 << 20, 200},
    // Eager pieces need no confirmation, and a few of them stay in the cache between their two copies.
    {{kLongPiece, 2, kLeastLongSegment}, SIZE_MAX, kLongPiece, 4 * kEagerPiece, 5},
};
constexpr uint32_t kPostsPerCollection = 64;  // between two collections of abandoned requests
// A shorter sleep takes about as long as the timer's slack. The longest bounds the harm of a rate that was probed too
// low.
constexpr double kShortestPause = 100e-6, kLongestPause = 5e-3;  // seconds
constexpr double kPausesPerWindow = 4, kPausesPerWait = 8;

// Error classes of User-Level Failure Mitigation, where this MPI has them.
#if defined(MPIX_ERR_PROC_FAILED) && defined(MPIX_ERR_REVOKED)
constexpr int kProcFailed = MPIX_ERR_PROC_FAILED, kRevoked = MPIX_ERR_REVOKED;
#else
constexpr int kProcFailed = -1, kRevoked = -1;
#endif

bool peer_lost(int code) {
  int kind = MPI_SUCCESS;
  if (code != MPI_SUCCESS) MPI_Error_class(code, &kind);
  return kind == kProcFailed || kind == kRevoked;
}

constexpr double kMoment = 0.3;  // seconds that abandoned requests get to leave exposed memory

bool is_finalized() {
  int finalized = 0;
  MPI_Finalized(&finalized);
  return finalized;
}

}  // namespace

MpiTransport::MpiTransport(MpiLink& link, int rank, std::vector<Member> members, std::vector<LinkAddress> addresses,
                           std::shared_ptr<Peers> node, Mode mode)
    : Transport(rank, int(members.size())),
      link_(link),
      mode_(mode),
      peers_(link, rank, std::move(members), std::move(addresses), std::move(node)),
      queues_(2 * (kAllTraffics - 1 + tags()) * size_t(size())) {
  // Only long pieces are sent without a copy.
  if (mode_.all_zero_copy && mode_.network == MpiNetwork::fast_eager) mode_.network = MpiNetwork::fast;
  // MPI may fetch a short send only when its receive is posted, which can be long after the sender has left.
  peers_.set_coming([this](int peer) {
    const auto& queue = queues_[index_of(peer, Traffic::p2p, Direction::receive)];
    const bool is_fetching = queue && peers_.has_closed(peer) && queue->has_just_started();
    return is_fetching ? RemotePeers::MessagesInFlight::yes : RemotePeers::MessagesInFlight::unknown;
  });
}

MpiTransport::~MpiTransport() {
  if (birth_.in_fork() || is_finalized()) return;
  const Deadline deadline = Deadline::after(kMoment);
  for (const auto& queue : queues_)
    if (queue) queue->abandon(deadline);
  link_.drop_inbox(peers_.address(rank()).inbox);
}

Pipeline MpiTransport::pipeline() const {
  return kTunings[size_t(mode_.network)].pipeline;
}

// A long piece would be polled in the handshake, before its counterpart's receive is posted. See start_receives().
size_t MpiTransport::longest_early_send() const {
  return mode_.network == MpiNetwork::fast ? kTunings[size_t(mode_.network)].eager : SIZE_MAX;
}

// Where messages take microseconds, there is no round trip to hide.
uint32_t MpiTransport::tags() const {
  return mode_.network == MpiNetwork::low_latency ? 1 : link_.tags().of_collectives();
}

MpiQueue::Limits MpiTransport::limits_of(Traffic traffic) const {
  if (traffic == kDeviceTraffic) return {kEagerPiece, 0, kLongestSegment, 2 * kLongestSegment};
  const bool is_tuned = traffic == Traffic::collective || traffic == Traffic::p2p;
  const Tuning& tuning = kTunings[size_t(is_tuned ? mode_.network : MpiNetwork::slow)];
  const size_t piece = mode_.all_zero_copy && is_tuned ? kZeroCopyPiece : tuning.piece;
  if (traffic == Traffic::collective) return {tuning.eager, 0, piece, tuning.window};
  // Whether a user's send waits for its receive must not depend on a measurement.
  return {std::clamp(tuning.eager, kEagerPiece, kBuffered), kBuffered, piece, tuning.window};
}

MpiQueue& MpiTransport::queue_of(int peer, Traffic traffic, Direction direction) {
  auto& queue = queues_[index_of(peer, traffic, direction, tag_of(traffic))];
  if (!queue) {
    const uint32_t inbox = peers_.address(direction == Direction::send ? peer : rank()).inbox;
    const double rate = peers_.member(peer).host == peers_.member(rank()).host ? HUGE_VAL : link_.rate;
    queue = std::make_unique<MpiQueue>(link_, peers_.address(peer).rank, inbox, traffic, tag_of(traffic), direction,
                                       limits_of(traffic), *compression_, rate);
  }
  return *queue;
}

// Memory without an owner may be freed after a failure, so it is staged.
void MpiTransport::choose_access(Transfer& transfer, Traffic traffic, Direction direction) const {
  using Access = MpiQueue::Access;
  const Bytes memory = transfer.memory;
  const Device device = traffic == kDeviceTraffic && !memory.empty() ? device_runtime().owner(memory.data()) : Device{};
  if (!device.is_host()) {
    MpiLink::expose(device);
    transfer.access = Access::exposed;
  } else if (traffic == Traffic::membership || memory.size() < kLeastOwnedBytes) {
    transfer.access = Access::staged;
  } else if ((transfer.owner = scratch_owner(memory))) {  // First, since a call may have been moved to such memory.
    transfer.access = Access::scratch;
  } else if (auto array = CallerArrays::owner_of(memory)) {
    transfer.is_awaited = true;
    if (direction == Direction::receive && !mode_.zero_copy) return;
    transfer.access = direction == Direction::send ? Access::array : Access::exposed;
    transfer.owner = std::move(array);
  }
}

Transport::Ticket MpiTransport::post(int peer, Bytes memory, Traffic traffic, Direction direction, bool is_header) {
  if (++posts_ % kPostsPerCollection == 0) link_.release_abandoned();
  if (free_.empty()) {
    free_.push_back(transfers_.size());
    transfers_.emplace_back();
  }
  const Ticket ticket = free_.back();
  free_.pop_back();
  MpiQueue& queue = queue_of(peer, traffic, direction);
  transfers_[ticket] = {&queue, memory, MpiQueue::Access::staged, nullptr, peer, is_header};
  choose_access(transfers_[ticket], traffic, direction);
  queue.post(transfers_[ticket]);
  if (!is_header && queue.has_backlog() && std::ranges::find(backlog_, &queue) == backlog_.end())
    backlog_.push_back(&queue);
  if (queue.is_deciding()) deciding_ = &queue;
  if (queue.is_receiving() && queue.has_backlog() && std::ranges::find(deferred_, &queue) == deferred_.end())
    deferred_.push_back(&queue);
  return ticket;
}

Transport::Ticket MpiTransport::post_send(int peer, ConstBytes bytes, Traffic traffic) {
  return post(peer, {const_cast<std::byte*>(bytes.data()), bytes.size()}, traffic, Direction::send);
}

Transport::Ticket MpiTransport::post_header(int peer, ConstBytes bytes, Traffic traffic) {
  return post(peer, {const_cast<std::byte*>(bytes.data()), bytes.size()}, traffic, Direction::send, true);
}

Transport::Ticket MpiTransport::post_recv(int peer, Bytes bytes, Traffic traffic) {
  return post(peer, bytes, traffic, Direction::receive);
}

std::vector<int> MpiTransport::senders() {
  const int tag = link_.tags().tag(peers_.address(rank()).inbox, Traffic::p2p);
  std::vector<int> peers;
  if (!link_.has_message(MPI_ANY_SOURCE, tag)) return peers;
  for (int peer = 0; peer < size(); ++peer)
    if (peer != rank() && link_.has_message(peers_.address(peer).rank, tag)) peers.push_back(peer);
  return peers;
}

// MPI moves a long piece within one call: the receiver's in shared memory, and the sender's over TCP. Two ranks work at
// the same time only if each posts its send first, then its receive, and polls neither before that.
void MpiTransport::start_receives() {
  if (deciding_ && deciding_->is_deciding()) count_pieces(*deciding_, deciding_->advance());
  if (deciding_ && deciding_->is_deciding()) return;
  deciding_ = nullptr;
  for (MpiQueue* const queue : deferred_) queue->start();
  deferred_.clear();
}

// A peer may need the rest of another transfer before it serves the one that is awaited. The queues take turns, so that
// a test costs the same however many there are. An error stays in its queue until one of its own transfers is tested.
void MpiTransport::advance_backlog(const MpiQueue* awaited) {
  for (size_t left = backlog_.size(); left > 0; --left) {
    MpiQueue* const queue = backlog_.front();
    if (queue != awaited) advance(*queue, nullptr);
    backlog_.pop_front();
    if (queue->has_backlog()) backlog_.push_back(queue);
    if (queue != awaited) return;
  }
}

void MpiTransport::advance(MpiQueue& queue, const Transfer* wanted) {
  if (!deciding_ || !queue.is_receiving() || (wanted && wanted->cut == MpiQueue::Cut::eager))
    count_pieces(queue, queue.advance(wanted));
}

void MpiTransport::count_pieces(const MpiQueue& queue, size_t finished) {
  if (finished == 0) return;
  pieces_ += finished;
  LastTransferTimes moved;
  (queue.is_receiving() ? moved.received : moved.sent) = Deadline::last_tick();
  peers_.note_progress(peers_.member_at(queue.peer()), queue.traffic(), moved);
}

bool MpiTransport::complete(Transfer& transfer) {
  if (transfer.complete) return true;
  MpiQueue& queue = *transfer.queue;
  if (deciding_ || !deferred_.empty()) start_receives();
  advance_backlog(&queue);
  advance(queue, &transfer);
  if (transfer.complete || queue.error() == MPI_SUCCESS) return transfer.complete;
  PYCOLL_CHECK_AS(TransportError, queue.missing() == 0, "mpi: rank ", peers_.world_rank(rank()), " got ",
                  queue.missing(), " bytes fewer than wanted from rank ", peers_.world_rank(transfer.peer),
                  ", or a damaged compressed block");
  fail(transfer.peer, queue.error(), queue.is_receiving() ? "receive" : "send");
}

// Any call of MPI moves the pieces that it has already.
void MpiTransport::progress() {
  start_receives();
  advance_backlog(nullptr);
  link_.has_message(peers_.address(rank()).rank, link_.tags().tag(peers_.address(rank()).inbox, Traffic::collective));
}

bool MpiTransport::test(Ticket ticket) {
  if (!complete(transfers_[ticket])) return false;
  release(ticket);
  return true;
}

void MpiTransport::release(Ticket ticket) {
  transfers_[ticket].owner.reset();
  free_.push_back(ticket);
}

// Over a slow link, the polls of a background thread would take the core from the program. The link stays busy while
// it sleeps for a part of what is under way. Where little is, a peer is late, and the pause grows with the wait.
double MpiTransport::pause_for(const MpiQueue* queue, double waited) const {
  const double rate = std::max(link_.rate, compression_->throughput());
  const double for_data = queue ? double(queue->wire_bytes_in_flight()) / kPausesPerWindow / rate : 0;
  const double seconds = std::min({std::max(for_data, waited / kPausesPerWait), kEagerPiece / rate, kLongestPause});
  return seconds >= kShortestPause ? seconds : 0;
}

void MpiTransport::wait_for(auto&& ready, int peer, Deadline deadline, const MpiQueue* queue) {
  uint64_t pieces = pieces_, polled = pieces_;
  double begin = 0;
  const auto pause = [&] {
    if (mode_.network != MpiNetwork::slow || !program_computes()) return 0.0;
    const double now = Deadline::now();
    const bool has_moved = std::exchange(polled, pieces_) != pieces_;
    if (has_moved || begin == 0) begin = now;
    return has_moved ? 0 : pause_for(queue, now - begin);
  };
  const auto look_around = [&] {
    const bool has_moved = std::exchange(pieces, pieces_) != pieces_;
    if (has_moved && peer != kAnySource) peers_.heard(peer);
    peers_.check({peer}, ready);
    return has_moved;
  };
  wait_for_mpi(*this, ready, peer, deadline, kTunings[size_t(mode_.network)].spins, look_around, pause);
}

void MpiTransport::wait(Ticket ticket, Deadline deadline) {
  Transfer& transfer = transfers_[ticket];
  wait_for([&] { return complete(transfer); }, transfer.peer, deadline, transfer.queue);
  release(ticket);
}

void MpiTransport::wait_until(const std::function<bool()>& ready, int peer, Deadline deadline) {
  wait_for(ready, peer, deadline, nullptr);
}

void MpiTransport::abandon() {
  if (birth_.in_fork() || is_finalized()) return;
  const Deadline deadline = Deadline::after(kMoment);
  // Receives come first, since a send from a device may use up the time.
  for (const Direction direction : {Direction::receive, Direction::send})
    for (const Traffic traffic : {Traffic::collective, Traffic::p2p, kDeviceTraffic})
      for (uint32_t tag = 0; tag < (traffic == Traffic::collective ? tags() : 1); ++tag)
        for (int peer = 0; peer < size(); ++peer)
          if (const auto& queue = queues_[index_of(peer, traffic, direction, tag)]) queue->abandon(deadline);
  for (Transfer& transfer : transfers_) transfer.owner.reset();
  link_.release_abandoned();
}

// Raises an MPI error as the peer's death if it was one, and otherwise as TransportError.
void MpiTransport::fail(int peer, int code, const char* what) {
  // A dying peer's memory becomes unreadable shortly before its process is gone.
  for (const Deadline deadline = Deadline::after(kDying); !deadline.passed(); rest(1e-3)) {
    peers_.check({peer}, [] { return false; });
    if (peer_lost(code)) break;
  }
  if (!peer_lost(code)) check_mpi(code, what);
  peers_.lose(peer);
}

}  // namespace pycoll

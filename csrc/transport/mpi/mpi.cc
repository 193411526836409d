#include "transport/mpi/mpi.h"

#include <sched.h>

#include <algorithm>
#include <utility>

#include "core/device_runtime.h"
#include "core/interrupt.h"

#if __has_include(<mpi-ext.h>)
#include <mpi-ext.h>  // Open MPI declares its extensions apart
#endif

namespace pycoll {
namespace {

// Eager pieces keep a slow link full. On a fast one the processors are the limit: five eager pieces cost as much as
// a long one with its handshake, and a small window stays in the caches.
constexpr Pipeline kSlowPipeline{MpiQueue::kEagerPiece, 16}, kFastPipeline{MpiQueue::kLongPiece, 2};
constexpr MpiQueue::Limits kSlowLimits{4 << 20, 4 << 20}, kFastLimits{5 * MpiQueue::kEagerPiece, 2 << 20};

constexpr int kSpins = 2000;    // tests before the first look around
constexpr int kHot = 4;         // tests before the first yield: what delivers the message may need this core
constexpr double kLook = 0.02;  // seconds between two
constexpr int kFewYields = 8;   // between two looks at the clock

// Error classes of User-Level Failure Mitigation, where this MPI has them.
#if defined(MPIX_ERR_PROC_FAILED)
constexpr int kProcFailed = MPIX_ERR_PROC_FAILED, kRevoked = MPIX_ERR_REVOKED;
#else
constexpr int kProcFailed = -1, kRevoked = -1;
#endif

bool peer_lost(int code) {
  int kind = MPI_SUCCESS;
  if (code != MPI_SUCCESS) MPI_Error_class(code, &kind);
  return kind == kProcFailed || kind == kRevoked;
}

constexpr double kDying = 1.5;   // seconds that a peer gets to be seen dying, after an error of MPI's
constexpr double kMoment = 0.3;  // seconds that abandoned requests get if they are not staged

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
      queues_(2 * size_t(kAllTraffics) * size_t(size())) {}

MpiTransport::~MpiTransport() {
  if (birth_.in_fork() || is_finalized()) return;
  const Deadline deadline = Deadline::after(kMoment);
  for (const auto& queue : queues_)
    if (queue) queue->abandon(deadline);
  link_.drop_inbox(peers_.address(rank()).inbox);
}

Pipeline MpiTransport::pipeline() const {
  return mode_.is_fast ? kFastPipeline : kSlowPipeline;
}

MpiQueue& MpiTransport::queue_of(int peer, Traffic traffic, Direction direction) {
  auto& queue = queues_[index_of(peer, traffic, direction)];
  if (!queue) {
    const uint32_t inbox = peers_.address(direction == Direction::send ? peer : rank()).inbox;
    // Whether a user's send waits for its receive must not depend on a measurement.
    const auto limits = mode_.is_fast && traffic == Traffic::collective ? kFastLimits : kSlowLimits;
    const double rate = peers_.member(peer).host == peers_.member(rank()).host ? HUGE_VAL : link_.rate;
    queue = std::make_unique<MpiQueue>(link_, peers_.address(peer).rank, inbox, traffic, direction, limits,
                                       *compression_, rate);
  }
  return *queue;
}

bool MpiTransport::skips_staging(Bytes memory, Traffic traffic) const {
  if (mode_.zero_copy && traffic != Traffic::membership && memory.size() > MpiQueue::kEagerPiece) return true;
  if (traffic != Traffic::collective) return traffic == kTrialTraffic;
  return state == State::taken && !memory.empty() && !device_runtime().owner(memory.data()).is_host();
}

Transport::Ticket MpiTransport::post(int peer, Bytes memory, Traffic traffic, Direction direction, bool is_header) {
  if (free_.empty()) {
    free_.push_back(transfers_.size());
    transfers_.emplace_back();
  }
  const Ticket ticket = free_.back();
  free_.pop_back();
  MpiQueue& queue = queue_of(peer, traffic, direction);
  transfers_[ticket] = {&queue, memory, skips_staging(memory, traffic), peer, is_header};
  queue.post(transfers_[ticket]);
  if (!is_header && queue.has_backlog() && std::ranges::find(backlog_, &queue) == backlog_.end())
    backlog_.push_back(&queue);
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

// A peer may need the rest of another transfer before it serves the one that is awaited. The queues take turns, so that
// a test costs the same however many there are. An error stays in its queue until one of its own transfers is tested.
void MpiTransport::advance_backlog(const MpiQueue& awaited) {
  if (backlog_.empty()) return;
  MpiQueue* const queue = backlog_.front();
  if (queue != &awaited) queue->advance();
  backlog_.pop_front();
  if (queue->has_backlog()) backlog_.push_back(queue);
}

bool MpiTransport::complete(Transfer& transfer) {
  if (transfer.complete) return true;
  MpiQueue& queue = *transfer.queue;
  advance_backlog(queue);
  pieces_ += queue.advance(&transfer);
  if (transfer.complete || queue.error() == MPI_SUCCESS) return transfer.complete;
  PYCOLL_CHECK_AS(TransportError, queue.missing() == 0, "mpi: rank ", peers_.world_rank(rank()), " got ",
                  queue.missing(), " bytes fewer than wanted from rank ", peers_.world_rank(transfer.peer),
                  ", or a damaged compressed block");
  fail(transfer.peer, queue.error(), queue.is_receiving() ? "receive" : "send");
}

bool MpiTransport::test(Ticket ticket) {
  if (!complete(transfers_[ticket])) return false;
  free_.push_back(ticket);
  return true;
}

void MpiTransport::wait(Ticket ticket, Deadline deadline) {
  Transfer& transfer = transfers_[ticket];
  wait_until([&] { return complete(transfer); }, transfer.peer, deadline);
  free_.push_back(ticket);
}

void MpiTransport::wait_until(const std::function<bool()>& ready, int peer, Deadline deadline) {
  const Deadline first_look = Deadline::after(kLook);  // on a crowded core each yield lasts a slice of time
  for (int i = 0; i < kSpins; ++i) {
    if (ready()) return;
    run_progress_hook();
    if (i <= kHot) continue;
    if (i % kFewYields == 0 && first_look.passed()) break;
    sched_yield();
  }
  auto looked = Deadline::Clock::now();
  uint64_t pieces = pieces_;
  for (int round = 0; !ready(); ++round) {
    run_progress_hook();
    // MPI offers no sleep that a message ends: yield at first, then rest for ever longer, to 0.2 ms.
    sched_yield();
    if (round > 4000) rest(1e-6 * std::min(200, round / 100));
    const auto now = Deadline::Clock::now();
    if (now - looked < std::chrono::duration<double>(kLook)) continue;
    looked = now;
    if (std::exchange(pieces, pieces_) != pieces_ && peer != kAnySource) peers_.heard(peer);
    peers_.check({peer}, ready);
    poll_interrupt();
    if (deadline.passed() && !ready()) peers_.expire({peer});
  }
}

void MpiTransport::abandon() {
  if (birth_.in_fork() || is_finalized()) return;
  const Deadline deadline = Deadline::after(kMoment);
  // Receives come first, since a send that is not staged may use up the time.
  for (const Direction direction : {Direction::receive, Direction::send})
    for (const Traffic traffic : {Traffic::collective, Traffic::p2p, kTrialTraffic})
      for (int peer = 0; peer < size(); ++peer)
        if (const auto& queue = queues_[index_of(peer, traffic, direction)]) queue->abandon(deadline);
}

// What MPI's error means: the peer's end, or something else.
void MpiTransport::fail(int peer, int code, const char* what) {
  // Where the peer's memory was read, it goes a little before its process does.
  for (const Deadline deadline = Deadline::after(kDying); !deadline.passed(); rest(1e-3)) {
    peers_.check({peer}, [] { return false; });
    if (peer_lost(code)) break;
  }
  if (!peer_lost(code)) check_mpi(code, what);
  peers_.lose(peer);
}

}  // namespace pycoll

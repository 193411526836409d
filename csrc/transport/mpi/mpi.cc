#include "transport/mpi/mpi.h"

#include <sched.h>

#include <cstring>
#include <utility>

#include "core/interrupt.h"
#include "transport/mpi/mpi_request.h"

#if __has_include(<mpi-ext.h>)
#include <mpi-ext.h>  // Open MPI declares its extensions apart
#endif

namespace pycoll {
namespace {

// Up to its eager limit an MPI sends at once. Above, both sides first exchange short messages, which over TCP queue up
// behind the data under way: the link then rests for as long as that takes. Open MPI's limit over TCP is 64 KiB, its
// header included. So this is the longest piece that travels, until an array is too long to be sent ahead of its
// receive.
constexpr size_t kEagerPiece = 60 << 10;
constexpr size_t kEagerMost = 4 << 20;
constexpr size_t kPiece = 4 << 20;  // of longer ones: while pieces come, their sender is known to live
constexpr size_t kDepth = 16;
constexpr int kSpins = 2000;    // tests before the first look around
constexpr int kHot = 4;         // tests before the first yield: what delivers the message may need this core
constexpr double kLook = 0.02;  // seconds between two
constexpr int kFewYields = 8;   // between two looks at the clock

// The receiver's inbox says which group it is.
constexpr int tag_of(const LinkAddress& receiver, Traffic traffic) {
  return int(DeviceMemory::kAllTraffics * receiver.inbox) + int(traffic);
}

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
constexpr double kMoment = 0.3;  // seconds that abandoned requests get

}  // namespace

MpiTransport::MpiTransport(MpiLink& link, int rank, std::vector<Member> members, std::vector<LinkAddress> addresses,
                           std::shared_ptr<Peers> node)
    : Transport(rank, int(members.size())),
      link_(link),
      peers_(link, rank, std::move(members), std::move(addresses), std::move(node)) {}

// Deep enough to keep a link of 10 Gbit/s busy for most of a millisecond.
Pipeline MpiTransport::pipeline() const {
  return {kEagerPiece, kDepth};
}

Transport::Ticket MpiTransport::post(int peer, std::byte* data, size_t bytes, Traffic traffic, bool receiving) {
  if (free_.empty()) {
    free_.push_back(transfers_.size());
    transfers_.emplace_back();
  }
  const Ticket ticket = free_.back();
  free_.pop_back();
  Transfer& transfer = transfers_[ticket];
  transfer = {std::move(transfer.requests), 0, bytes, peer, receiving, false};
  transfer.requests.clear();
  const size_t most = bytes <= kEagerMost ? kEagerPiece : kPiece;
  const LinkAddress& address = peers_.address(peer);
  const int tag = tag_of(receiving ? peers_.address(rank()) : address, traffic);
  size_t at = 0;
  do {
    const size_t part = std::min(most, bytes - at);
    MPI_Request& request = transfer.requests.emplace_back(MPI_REQUEST_NULL);
    std::unique_lock lock(link_.mutex());
    const int code = receiving ? MPI_Irecv(data + at, int(part), MPI_BYTE, address.rank, tag, link_.comm(), &request)
                               : start_send(data + at, int(part), address.rank, tag, link_.comm(), &request);
    lock.unlock();
    if (code != MPI_SUCCESS) fail(peer, code, receiving ? "MPI_Irecv" : "MPI_Isend");
    at += part;
  } while (at < bytes);
  return ticket;
}

Transport::Ticket MpiTransport::post_send(int peer, ConstBytes bytes, Traffic traffic) {
  // Read only; MPI_Isend takes a pointer to const.
  return post(peer, const_cast<std::byte*>(bytes.data()), bytes.size(), traffic, false);
}

Transport::Ticket MpiTransport::post_recv(int peer, Bytes bytes, Traffic traffic) {
  return post(peer, bytes.data(), bytes.size(), traffic, true);
}

bool MpiTransport::complete(Transfer& transfer) {
  for (; transfer.done < transfer.requests.size(); ++transfer.done, ++pieces_) {
    int done = 0;
    MPI_Status status;
    std::unique_lock lock(link_.mutex());
    const int code = poll_request(&transfer.requests[transfer.done], &done, &status);
    lock.unlock();
    if (code != MPI_SUCCESS) fail(transfer.peer, code, transfer.receiving ? "receive" : "send");
    if (!done) return false;
    if (transfer.receiving) {
      int bytes = 0;
      PYCOLL_MPI(MPI_Get_count(&status, MPI_BYTE, &bytes));
      transfer.wanted -= size_t(bytes);
    }
  }
  if (!transfer.complete && transfer.receiving)
    PYCOLL_CHECK_AS(TransportError, transfer.wanted == 0, "mpi: rank ", peers_.world_rank(rank()), " got ",
                    transfer.wanted, " bytes fewer than wanted from rank ", peers_.world_rank(transfer.peer));
  transfer.complete = true;
  return true;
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

// Memory of an operation that failed belongs to the user again. Receives are cancelled, and what a peer has begun to
// send gets a moment to end. MPI cannot cancel a send: each gets the same moment, unless nobody will read it.
void MpiTransport::abandon() {
  int finalized = 0;
  MPI_Finalized(&finalized);
  if (finalized) return;
  const Deadline deadline = Deadline::after(kMoment);
  for (Transfer& transfer : transfers_)
    if (transfer.receiving) abandon(transfer, deadline);
  if (survives_deaths()) peers_.announce_abandoned();
  for (Transfer& transfer : transfers_) abandon(transfer, deadline);
}

void MpiTransport::abandon(Transfer& transfer, Deadline deadline) {
  for (MPI_Request& request : transfer.requests) {
    for (bool first = true; request != MPI_REQUEST_NULL; first = false) {
      if (!first) sched_yield();
      const bool last = deadline.passed() || (!transfer.receiving && reads_no_more(transfer.peer));
      const std::lock_guard lock(link_.mutex());
      if (first && transfer.receiving) MPI_Cancel(&request);
      int done = 0;
      poll_request(&request, &done, MPI_STATUS_IGNORE);
      if (!last) continue;
      if (request != MPI_REQUEST_NULL) MPI_Request_free(&request);
      break;
    }
  }
  transfer.requests.clear();
}

// A note arrives behind the short messages sent before it, so none of these still waits in a queue here.
bool MpiTransport::reads_no_more(int peer) {
  return survives_deaths() &&
         (peers_.has_died(peer) || (peers_.has_abandoned(peer) && link_.has_delivered(peers_.address(peer).rank)));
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

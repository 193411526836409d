#include "transport/mpi/mpi_queue.h"

#include <sched.h>

#include <cstring>
#include <utility>

#include "core/copy.h"
#include "transport/mpi/mpi_request.h"

namespace pycoll {
namespace {

constexpr size_t kLongestHeader = 64;
// The size from which a transfer does not fit the caches, and is written with streaming stores.
constexpr size_t kUncached = 16 << 20;
// Pieces in place need no buffer, but a late receiver's MPI keeps the start of each.
constexpr size_t kWindowInPlace = 8 << 20;
constexpr double kFetching = 0.5;  // seconds, in which the sender's link thread calls MPI many times

}  // namespace

MpiQueue::MpiQueue(MpiLink& link, int peer, uint32_t inbox, Traffic traffic, uint32_t tag, Direction direction,
                   Limits limits, Compressor& compression, double link_rate)
    : link_(link),
      peer_(peer),
      traffic_(traffic),
      tag_(link.tags().tag(inbox, traffic, tag)),
      confirmation_tag_(link.tags().confirmation_tag(inbox, traffic, tag)),
      inbox_(std::make_shared<uint32_t>(inbox)),
      direction_(direction),
      limits_(limits),
      compression_(compression),
      link_rate_(link_rate),
      needs_marker_(link.tags().is_reused(inbox)) {}

bool MpiQueue::may_be_header(const Transfer& transfer) {
  const size_t bytes = transfer.memory.size();
  return transfer.access == Access::staged && bytes > kMarkerBytes && bytes <= kLongestHeader;
}

bool MpiQueue::is_in_place(const Transfer& transfer) {
  return transfer.access == Access::array ? transfer.cut == Cut::whole : transfer.access != Access::staged;
}

void MpiQueue::post(Transfer& transfer) {
  const size_t bytes = transfer.memory.size();
  transfer.cut = bytes <= limits_.eager ? Cut::eager : bytes <= limits_.buffered ? Cut::undecided : Cut::whole;
  transfers_.push_back(&transfer);
  if (transfer.is_header) return;
  const std::lock_guard lock(link_.mutex());
  if (carried_.buffer && has_unstarted()) deliver_carried();
  if (!is_receiving() || transfer.cut == Cut::eager) start_pieces();
}

void MpiQueue::start() {
  const std::lock_guard lock(link_.mutex());
  start_pieces();
}

// It handles one window at most, since the link's thread needs the mutex to answer other hosts.
size_t MpiQueue::advance(const Transfer* wanted) {
  const std::lock_guard lock(link_.mutex());
  start_pieces();
  const size_t most = pieces_.size();
  size_t finished = 0;
  for (; finished < most && !(wanted && wanted->complete) && finish_piece(); ++finished) start_pieces();
  return finished;
}

void MpiQueue::start_pieces() {
  if (!has_unstarted() || (!is_receiving() && !link_.tags().begin_send({peer_, *inbox_}))) return;
  // Under a reused tag the sender begins with a marker that names the inbox. MPI keeps the order of a tag's messages,
  // so all that precedes the marker belongs to closed groups. No piece has a marker's length, so data cannot pass for
  // one.
  if (needs_marker_ && !is_receiving()) send_inbox(tag_, kMarkerBytes);
  if (needs_marker_ && is_receiving() && !skip_to_marker()) return;
  needs_marker_ = false;
  if (carried_.buffer) deliver_carried();
  while (has_unstarted() && !awaits_length_ && has_room()) {
    if (is_receiving())
      receive_piece();
    else if (!send_piece())
      return;
  }
}

bool MpiQueue::has_room() const {
  if (is_in_place(*transfers_[next_])) return in_flight_ < kWindowInPlace;
  return in_flight_ < (link_.buffers().is_scarce() ? std::min(kLongPiece, limits_.window) : limits_.window);
}

// Long pieces have about the same size, so that no transfer ends with a handshake for a few bytes.
size_t MpiQueue::next_piece_bytes(const Transfer& transfer) const {
  const size_t left = transfer.memory.size() - transfer.started;
  size_t most = kEagerPiece;
  if (transfer.cut != Cut::eager) most = (left / ((left + limits_.piece - 1) / limits_.piece) + 4095) / 4096 * 4096;
  const size_t bytes = std::min(most, left);
  return bytes == kMarkerBytes ? bytes - 1 : bytes;
}

// Marks the next bytes of the backlog as started.
Bytes MpiQueue::begin_part(size_t bytes) {
  Transfer& transfer = *transfers_[next_];
  transfer.started += bytes;
  if (transfer.started == transfer.memory.size()) ++next_;
  return transfer.memory.subspan(transfer.started - bytes, bytes);
}

MpiPiece MpiQueue::piece_for(const Transfer& transfer, size_t bytes, size_t spare, bool in_place) {
  if (!in_place) return link_.buffers().take(bytes, spare);
  return {.buffer = nullptr, .bytes = bytes, .owner = transfer.owner, .is_exposed = transfer.access == Access::exposed};
}

void MpiQueue::keep_if_started(MpiPiece&& piece, const Transfer& transfer) {
  if (error_ != MPI_SUCCESS) {
    piece.request = MPI_REQUEST_NULL;
    return link_.buffers().abandon(std::move(piece));
  }
  piece.is_unconfirmed = transfer.cut == Cut::whole && (traffic_ == Traffic::collective || traffic_ == Traffic::p2p);
  unconfirmed_ += piece.is_unconfirmed;
  in_flight_ += piece.bytes;
  pieces_.push_back(std::move(piece));
  leaves_at_ = noticed_ = 0;
}

bool MpiQueue::has_just_started() {
  if (noticed_ == 0) noticed_ = Deadline::now();
  return !pieces_.empty() && Deadline::now() < noticed_ + kFetching;
}

// Whether the piece's request has completed. After an error the piece is gone.
bool MpiQueue::has_ended(MpiPiece& piece) {
  if (piece.request == MPI_REQUEST_NULL) return true;
  int done = 0, count = 0;
  MPI_Status status;
  int code = poll_request(&piece.request, &done, &status);
  if (code == MPI_SUCCESS && done && is_receiving()) code = MPI_Get_count(&status, MPI_BYTE, &count);
  piece.received = size_t(count);
  if (code != MPI_SUCCESS) fail(code);
  return code == MPI_SUCCESS && done;
}

bool MpiQueue::finish_piece() {
  MpiPiece& piece = pieces_.front();
  if (!has_ended(piece) && (pieces_.empty() || !may_leave_to_mpi(piece))) return false;
  if (is_receiving() && transfers_.front()->cut == Cut::undecided) learn_cut(piece);
  // A piece is used only in the next call. The peer gets its own confirmation before that, so both copy at the same
  // time.
  if (piece.is_unconfirmed && is_receiving()) {
    receive_confirmation(piece);
    return false;
  }
  if (piece.is_unconfirmed && !send_confirmation(piece)) return false;
  if (is_receiving() && !unpack(piece)) return false;
  if (piece.header) deliver(nullptr, piece.header);
  if (!is_receiving()) deliver(nullptr, piece.bytes);
  in_flight_ -= piece.bytes;
  if (piece.received > piece.bytes)
    carried_ = std::move(piece);
  else if (piece.request != MPI_REQUEST_NULL)
    link_.buffers().abandon(std::move(piece));
  else
    link_.buffers().give_back(std::move(piece));
  pieces_.pop_front();
  awaits_length_ &= !pieces_.empty();
  return true;
}

// Sends the inbox's number, padded with zeros. Nobody waits for the request.
void MpiQueue::send_inbox(int tag, size_t bytes) {
  link_.buffers().collect();  // Earlier ones would pile up in a job without the link's thread.
  MpiPiece piece = link_.buffers().take(bytes);
  std::memset(piece.buffer.get(), 0, bytes);
  std::memcpy(piece.buffer.get(), inbox_.get(), sizeof *inbox_);
  error_ = start_send(piece.buffer.get(), int(bytes), peer_, tag, link_.comm(), &piece.request);
  if (error_ != MPI_SUCCESS) piece.request = MPI_REQUEST_NULL;
  link_.buffers().abandon(std::move(piece));
}

void MpiQueue::fail(int code) {
  error_ = code;
  abandon_pieces(Deadline::after(0));
}

// Finishes the next bytes of the oldest transfer. They are copied from `data`, unless that is null.
void MpiQueue::deliver(const std::byte* data, size_t bytes) {
  Transfer& transfer = *transfers_.front();
  const Stores stores = transfer.memory.size() >= kUncached ? Stores::streaming : Stores::ordinary;
  if (data) copy_into(transfer.memory.data() + transfer.finished, data, bytes, stores);
  transfer.finished += bytes;
  if (transfer.finished < transfer.memory.size()) return;
  transfer.complete = true;
  transfers_.pop_front();
  --next_;
}

void MpiQueue::abandon(Deadline deadline) {
  const std::lock_guard lock(link_.mutex());
  if (!pieces_.empty()) abandon_pieces(deadline);
  link_.buffers().give_back(std::exchange(carried_, {}));
  if (!is_acknowledged()) {
    MPI_Cancel(&acknowledgement_.request);
    link_.buffers().abandon(std::exchange(acknowledgement_, {}));
  }
  transfers_.clear();
  next_ = 0;
}

void MpiQueue::abandon_pieces(Deadline deadline) {
  for (MpiPiece& piece : pieces_)
    if (is_receiving() && piece.request != MPI_REQUEST_NULL) MPI_Cancel(&piece.request);
  for (MpiPiece& piece : pieces_) {
    int code = error_;
    for (int done = 0; piece.is_exposed && piece.request != MPI_REQUEST_NULL && !deadline.passed(); sched_yield())
      code = poll_request(&piece.request, &done, MPI_STATUS_IGNORE);
    if (piece.request == MPI_REQUEST_NULL && code == MPI_SUCCESS)
      link_.buffers().give_back(std::move(piece));
    else
      link_.buffers().abandon(std::move(piece));
  }
  pieces_.clear();
  in_flight_ = unconfirmed_ = 0;
  awaits_length_ = false;
  link_.buffers().collect();
}

}  // namespace pycoll

#include "transport/mpi/mpi_queue.h"

#include <sched.h>

#include <cstring>

#include "core/copy.h"
#include "transport/mpi/mpi_request.h"

namespace pycoll {
namespace {

constexpr size_t kEagerMost = 4 << 20;  // bytes of a transfer that travels in eager pieces
constexpr size_t kPiece = 1 << 20;      // of longer ones
// Bytes that a queue stages. While buffers are scarce it still gets kPiece, so queues never wait for each other.
constexpr size_t kWindow = 4 << 20;
// From here on a transfer does not stay in the caches, and is written past them.
constexpr size_t kUncached = 8 << 20;

// Under a reused tag the sender begins with a marker that names the inbox. MPI keeps the order of a tag's messages, so
// all that precedes the marker belongs to closed groups. No piece has a marker's length, so data cannot pass for one.
using Marker = std::array<std::byte, 7>;

Marker marker_of(uint32_t inbox) {
  Marker marker{};
  std::memcpy(marker.data(), &inbox, sizeof inbox);
  return marker;
}

size_t next_piece_bytes(const MpiQueue::Transfer& transfer) {
  const size_t all = transfer.memory.size();
  const size_t bytes = std::min(all <= kEagerMost ? MpiQueue::kEagerPiece : kPiece, all - transfer.started);
  return bytes == sizeof(Marker) ? bytes - 1 : bytes;
}

}  // namespace

MpiQueue::MpiQueue(MpiLink& link, int peer, uint32_t inbox, Traffic traffic, Direction direction)
    : link_(link),
      peer_(peer),
      tag_(link.tags().tag(inbox, traffic)),
      inbox_(inbox),
      direction_(direction),
      needs_marker_(link.tags().is_reused(inbox)) {}

void MpiQueue::post(Transfer& transfer) {
  const std::lock_guard lock(link_.mutex());
  transfers_.push_back(&transfer);
  start_pieces();
}

// One window at most, since the link's thread needs the mutex to answer other hosts.
size_t MpiQueue::advance(const Transfer* wanted) {
  const std::lock_guard lock(link_.mutex());
  start_pieces();
  const size_t most = pieces_.size();
  size_t finished = 0;
  for (; finished < most && !(wanted && wanted->complete) && finish_piece(); ++finished) start_pieces();
  return finished;
}

void MpiQueue::start_pieces() {
  if (!has_backlog() || (!is_receiving() && !link_.tags().begin_send({peer_, inbox_}))) return;
  if (needs_marker_ && !(is_receiving() ? skip_to_marker() : send_marker())) return;
  needs_marker_ = false;
  while (has_backlog() && staged_ < (link_.buffers().is_scarce() ? kPiece : kWindow)) start_piece(*transfers_[next_]);
}

void MpiQueue::start_piece(Transfer& transfer) {
  const size_t bytes = next_piece_bytes(transfer);
  MpiPiece& piece = pieces_.emplace_back(transfer.on_device ? MpiPiece{nullptr, bytes} : link_.buffers().take(bytes));
  std::byte* data = transfer.memory.data() + transfer.started;
  if (piece.buffer) {
    if (bytes && !is_receiving()) copy_into(piece.buffer.get(), data, bytes, Stores::ordinary);
    data = piece.buffer.get();
    staged_ += bytes;
  }
  error_ = is_receiving() ? MPI_Irecv(data, int(bytes), MPI_BYTE, peer_, tag_, link_.comm(), &piece.request)
                          : start_send(data, int(bytes), peer_, tag_, link_.comm(), &piece.request);
  if (error_ != MPI_SUCCESS) {
    link_.buffers().abandon({std::move(piece.buffer), bytes});
    return pieces_.pop_back();
  }
  transfer.started += bytes;
  if (transfer.started == transfer.memory.size()) ++next_;
}

bool MpiQueue::finish_piece() {
  MpiPiece& piece = pieces_.front();
  int done = 0, count = int(piece.bytes);
  MPI_Status status;
  int code = poll_request(&piece.request, &done, &status);
  if (code == MPI_SUCCESS && !done) return false;
  if (code == MPI_SUCCESS && is_receiving()) code = MPI_Get_count(&status, MPI_BYTE, &count);
  missing_ = piece.bytes - size_t(count);
  if (code != MPI_SUCCESS || missing_) {
    error_ = missing_ ? MPI_ERR_COUNT : code;
    abandon_pieces(Deadline::after(0));
    return false;
  }
  Transfer& transfer = *transfers_.front();
  if (piece.buffer && piece.bytes) {
    const Stores stores = transfer.memory.size() >= kUncached ? Stores::streaming : Stores::ordinary;
    if (is_receiving()) copy_into(transfer.memory.data() + transfer.finished, piece.buffer.get(), piece.bytes, stores);
    staged_ -= piece.bytes;
  }
  transfer.finished += piece.bytes;
  link_.buffers().give_back(std::move(piece));
  pieces_.pop_front();
  if (transfer.finished == transfer.memory.size()) {
    transfer.complete = true;
    transfers_.pop_front();
    --next_;
  }
  return true;
}

void MpiQueue::abandon(Deadline deadline) {
  const std::lock_guard lock(link_.mutex());
  if (!pieces_.empty()) abandon_pieces(deadline);
  transfers_.clear();
  next_ = 0;
}

void MpiQueue::abandon_pieces(Deadline deadline) {
  for (MpiPiece& piece : pieces_)
    if (is_receiving() && piece.request != MPI_REQUEST_NULL) MPI_Cancel(&piece.request);
  for (MpiPiece& piece : pieces_) {
    for (int done = 0; !piece.buffer && piece.request != MPI_REQUEST_NULL && !deadline.passed(); sched_yield())
      poll_request(&piece.request, &done, MPI_STATUS_IGNORE);
    link_.buffers().abandon(std::move(piece));
  }
  pieces_.clear();
  staged_ = 0;
  link_.buffers().collect();
}

bool MpiQueue::send_marker() {
  link_.buffers().collect();  // Earlier markers would pile up in a job without the link's thread.
  MpiPiece piece = link_.buffers().take(sizeof(Marker));
  std::memcpy(piece.buffer.get(), marker_of(inbox_).data(), piece.bytes);
  error_ = start_send(piece.buffer.get(), int(piece.bytes), peer_, tag_, link_.comm(), &piece.request);
  if (error_ != MPI_SUCCESS) piece.request = MPI_REQUEST_NULL;
  link_.buffers().abandon(std::move(piece));
  return error_ == MPI_SUCCESS;
}

// Discards the messages of closed groups. False if the marker has not arrived yet.
bool MpiQueue::skip_to_marker() {
  while (error_ == MPI_SUCCESS) {
    int there = 0, bytes = 0;
    MPI_Message message;
    MPI_Status status;
    error_ = MPI_Improbe(peer_, tag_, link_.comm(), &there, &message, &status);
    if (error_ != MPI_SUCCESS || !there) break;
    MPI_Get_count(&status, MPI_BYTE, &bytes);
    if (Marker marker; size_t(bytes) == sizeof marker) {
      error_ = MPI_Mrecv(marker.data(), bytes, MPI_BYTE, &message, MPI_STATUS_IGNORE);
      if (error_ == MPI_SUCCESS && marker == marker_of(inbox_)) return true;
      continue;
    }
    MpiPiece stale = link_.buffers().take(size_t(bytes));
    error_ = MPI_Imrecv(stale.buffer.get(), bytes, MPI_BYTE, &message, &stale.request);
    link_.buffers().abandon(std::move(stale));
  }
  return false;
}

}  // namespace pycoll

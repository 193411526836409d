#include "transport/mpi/mpi_queue.h"

#include <sched.h>

#include <cstring>
#include <utility>

#include "core/copy.h"
#include "kernels/lossless.h"
#include "transport/mpi/mpi_request.h"

namespace pycoll {
namespace {

constexpr size_t kLongestHeader = 64;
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

bool may_be_header(const MpiQueue::Transfer& transfer) {
  return !transfer.in_place && transfer.memory.size() > sizeof(Marker) && transfer.memory.size() <= kLongestHeader;
}

size_t carried_bytes(const MpiQueue::Transfer& transfer) {
  return std::min(transfer.memory.size(), MpiQueue::kEagerPiece);
}

}  // namespace

MpiQueue::MpiQueue(MpiLink& link, int peer, uint32_t inbox, Traffic traffic, Direction direction, Limits limits,
                   Compressor& compression, double link_rate)
    : link_(link),
      peer_(peer),
      tag_(link.tags().tag(inbox, traffic)),
      inbox_(inbox),
      direction_(direction),
      limits_(limits),
      compression_(compression),
      link_rate_(link_rate),
      needs_marker_(link.tags().is_reused(inbox)) {}

void MpiQueue::post(Transfer& transfer) {
  const std::lock_guard lock(link_.mutex());
  transfers_.push_back(&transfer);
  if (!transfer.is_header) start_pieces();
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
  if (carried_.buffer) deliver_carried();
  while (has_backlog() && !awaits_header_ && staged_ < (link_.buffers().is_scarce() ? kLongPiece : limits_.window))
    is_receiving() ? receive_piece() : send_piece();
}

size_t MpiQueue::next_piece_bytes(const Transfer& transfer) const {
  const size_t all = transfer.memory.size();
  const size_t bytes = std::min(all <= limits_.eager ? kEagerPiece : kLongPiece, all - transfer.started);
  return bytes == sizeof(Marker) ? bytes - 1 : bytes;
}

// Marks the next bytes of the backlog as started.
Bytes MpiQueue::begin_part(size_t bytes) {
  Transfer& transfer = *transfers_[next_];
  transfer.started += bytes;
  if (transfer.started == transfer.memory.size()) ++next_;
  return transfer.memory.subspan(transfer.started - bytes, bytes);
}

void MpiQueue::send_piece() {
  const Transfer& first = *transfers_[next_];
  const bool carries = first.is_header && may_be_header(first) && next_ + 1 < transfers_.size() &&
                       !transfers_[next_ + 1]->memory.empty();
  const Bytes header = carries ? begin_part(first.memory.size()) : Bytes();
  const bool is_staged = !transfers_[next_]->in_place;
  const Bytes part = begin_part(carries ? carried_bytes(*transfers_[next_]) : next_piece_bytes(first));
  MpiPiece piece = first.in_place ? MpiPiece{nullptr, part.size()} : link_.buffers().take(part.size(), header.size());
  piece.header = header.size();
  std::byte* const data = piece.buffer ? piece.buffer.get() : part.data();
  std::ranges::copy(header, data);
  ConstBytes payload;
  // Latency or a busy core can make the probed rate far too low.
  if (is_staged && compression_.considers(part.size()) &&
      compression_.should_compress(part.size(), std::max(link_rate_, compression_.throughput())))
    payload = compression_.compress(part);
  if (payload.empty()) payload = part;
  if (piece.buffer) copy_into(data + piece.header, payload.data(), payload.size(), Stores::ordinary);
  error_ = start_send(data, int(piece.header + payload.size()), peer_, tag_, link_.comm(), &piece.request);
  keep_if_started(std::move(piece));
}

void MpiQueue::receive_piece() {
  const Transfer& transfer = *transfers_[next_];
  const Bytes part = begin_part(next_piece_bytes(transfer));
  const size_t spare = may_be_header(transfer) ? kEagerPiece : 0;
  MpiPiece piece = transfer.in_place ? MpiPiece{nullptr, part.size()} : link_.buffers().take(part.size(), spare);
  std::byte* const data = piece.buffer ? piece.buffer.get() : part.data();
  error_ = MPI_Irecv(data, int(piece.bytes + spare), MPI_BYTE, peer_, tag_, link_.comm(), &piece.request);
  awaits_header_ = spare > 0;
  keep_if_started(std::move(piece));
}

void MpiQueue::keep_if_started(MpiPiece piece) {
  if (error_ != MPI_SUCCESS) return link_.buffers().abandon({std::move(piece.buffer), piece.bytes});
  if (piece.buffer) staged_ += piece.bytes;
  pieces_.push_back(std::move(piece));
}

bool MpiQueue::finish_piece() {
  MpiPiece& piece = pieces_.front();
  int done = 0, count = int(piece.bytes);
  MPI_Status status;
  int code = poll_request(&piece.request, &done, &status);
  if (code == MPI_SUCCESS && !done) return false;
  if (code == MPI_SUCCESS && is_receiving()) code = MPI_Get_count(&status, MPI_BYTE, &count);
  const bool is_decoded = code == MPI_SUCCESS && size_t(count) < piece.bytes && decompress(piece, size_t(count));
  if (is_decoded) count = int(piece.bytes);
  missing_ = piece.bytes - std::min(piece.bytes, size_t(count));
  if (code != MPI_SUCCESS || missing_) {
    error_ = missing_ ? MPI_ERR_COUNT : code;
    abandon_pieces(Deadline::after(0));
    return false;
  }
  if (piece.header) deliver(nullptr, piece.header);
  deliver(is_receiving() && !is_decoded ? piece.buffer.get() : nullptr, piece.bytes);
  if (piece.buffer) staged_ -= piece.bytes;
  carried_size_ = size_t(count) - piece.bytes;
  if (carried_size_)
    carried_ = std::move(piece);
  else
    link_.buffers().give_back(std::move(piece));
  pieces_.pop_front();
  awaits_header_ &= !pieces_.empty();
  return true;
}

// False if the piece is damaged, or belongs to a shorter message.
bool MpiQueue::decompress(const MpiPiece& piece, size_t received) {
  const Transfer& transfer = *transfers_.front();
  return piece.buffer && kernels::lossless::decompress({piece.buffer.get(), received},
                                                       transfer.memory.subspan(transfer.finished, piece.bytes));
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

void MpiQueue::deliver_carried() {
  const size_t wanted = carried_bytes(*transfers_.front());
  const ConstBytes got(carried_.buffer.get() + carried_.bytes, carried_size_);
  const bool is_decoded =
      got.size() < wanted && kernels::lossless::decompress(got, transfers_.front()->memory.first(wanted));
  if (is_decoded || got.size() == wanted) {
    deliver(is_decoded ? nullptr : got.data(), begin_part(wanted).size());
  } else {
    missing_ = wanted - std::min(wanted, carried_size_);
    error_ = missing_ ? MPI_ERR_COUNT : MPI_ERR_TRUNCATE;
  }
  link_.buffers().give_back(std::exchange(carried_, {}));
}

void MpiQueue::abandon(Deadline deadline) {
  const std::lock_guard lock(link_.mutex());
  if (!pieces_.empty()) abandon_pieces(deadline);
  link_.buffers().give_back(std::exchange(carried_, {}));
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
  awaits_header_ = false;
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

// The receiving side of an MpiQueue.
#include <cstring>
#include <utility>

#include "kernels/lossless.h"
#include "transport/mpi/mpi_queue.h"

namespace pycoll {

// Discards the messages of closed groups. False if the marker has not arrived yet.
bool MpiQueue::skip_to_marker() {
  while (error_ == MPI_SUCCESS) {
    int there = 0, bytes = 0;
    MPI_Status status;
    error_ = MPI_Iprobe(peer_, tag_, link_.comm(), &there, &status);
    if (error_ != MPI_SUCCESS || !there) break;
    MPI_Get_count(&status, MPI_BYTE, &bytes);
    if (std::byte marker[kMarkerBytes]; size_t(bytes) == kMarkerBytes) {
      error_ = MPI_Recv(marker, bytes, MPI_BYTE, peer_, tag_, link_.comm(), MPI_STATUS_IGNORE);
      if (error_ == MPI_SUCCESS && std::memcmp(marker, inbox_.get(), sizeof *inbox_) == 0) return true;
      continue;
    }
    MpiPiece stale = link_.buffers().take(size_t(bytes));
    error_ = MPI_Irecv(stale.buffer.get(), bytes, MPI_BYTE, peer_, tag_, link_.comm(), &stale.request);
    link_.buffers().abandon(std::move(stale));
  }
  return false;
}

// The first piece of an undecided transfer has room for a long one, and counts as started only in learn_cut().
void MpiQueue::receive_piece() {
  const Transfer& transfer = *transfers_[next_];
  const size_t bytes = next_piece_bytes(transfer), spare = may_be_header(transfer) ? kEagerPiece : 0;
  MpiPiece piece = piece_for(transfer, bytes, spare, is_in_place(transfer));
  piece.landing = piece.buffer ? piece.buffer.get() : transfer.memory.data() + transfer.started;
  if (transfer.cut != Cut::undecided) begin_part(bytes);
  error_ = MPI_Irecv(piece.landing, int(bytes + spare), MPI_BYTE, peer_, tag_, link_.comm(), &piece.request);
  awaits_length_ = spare > 0 || transfer.cut == Cut::undecided;
  keep_if_started(std::move(piece), transfer);
}

void MpiQueue::learn_cut(MpiPiece& piece) {
  Transfer& transfer = *transfers_.front();
  transfer.cut = piece.received > kEagerPiece ? Cut::whole : Cut::eager;
  in_flight_ -= std::exchange(piece.bytes, begin_part(next_piece_bytes(transfer)).size());
  in_flight_ += piece.bytes;
  piece.is_unconfirmed = transfer.cut == Cut::whole;
  unconfirmed_ += piece.is_unconfirmed;
  awaits_length_ = false;
  start_pieces();
}

// A probe leaves no request behind if the confirmation never comes.
void MpiQueue::receive_confirmation(MpiPiece& piece) {
  for (uint32_t inbox = 0; inbox != *inbox_;) {
    int there = 0;
    int code = MPI_Iprobe(peer_, confirmation_tag_, link_.comm(), &there, MPI_STATUS_IGNORE);
    if (code == MPI_SUCCESS && !there) return;
    if (code == MPI_SUCCESS)
      code = MPI_Recv(&inbox, sizeof inbox, MPI_BYTE, peer_, confirmation_tag_, link_.comm(), MPI_STATUS_IGNORE);
    if (code != MPI_SUCCESS) return fail(code);
  }
  piece.is_unconfirmed = false;
  --unconfirmed_;
}

// Puts the piece in its place. False if it is damaged, or belongs to a shorter message.
bool MpiQueue::unpack(MpiPiece& piece) {
  const bool is_short = piece.received < piece.bytes;
  wire_share_ = is_short ? double(piece.received) / double(piece.bytes) : 1;
  if (is_short && !decompress(piece)) {
    missing_ = piece.bytes - piece.received;
    fail(MPI_ERR_COUNT);
    return false;
  }
  deliver(is_short ? nullptr : piece.buffer.get(), piece.bytes);
  return true;
}

// Nothing is compressed for a receiver that may expose its memory.
bool MpiQueue::decompress(const MpiPiece& piece) {
  if (piece.is_exposed) return false;
  const Transfer& transfer = *transfers_.front();
  const Bytes place = transfer.memory.subspan(transfer.finished, piece.bytes);
  if (piece.buffer) return kernels::lossless::decompress({piece.landing, piece.received}, place);
  MpiPiece copy = link_.buffers().take(piece.received);
  std::memcpy(copy.buffer.get(), piece.landing, piece.received);
  const bool is_decoded = kernels::lossless::decompress({copy.buffer.get(), piece.received}, place);
  link_.buffers().give_back(std::move(copy));
  return is_decoded;
}

void MpiQueue::deliver_carried() {
  Transfer& transfer = *transfers_.front();
  if (transfer.cut == Cut::undecided && carried_.received == carried_.bytes + kQuestionBytes) {
    send_inbox(link_.tags().ready_tag(*inbox_), transfer.is_awaited ? kReadyBytes : kNotReadyBytes);
    return link_.buffers().give_back(std::exchange(carried_, {}));
  }
  transfer.cut = Cut::eager;
  const size_t wanted = std::min(transfer.memory.size(), kEagerPiece);
  const ConstBytes got(carried_.buffer.get() + carried_.bytes, carried_.received - carried_.bytes);
  const bool is_decoded = got.size() < wanted && kernels::lossless::decompress(got, transfer.memory.first(wanted));
  if (is_decoded || got.size() == wanted) {
    deliver(is_decoded ? nullptr : got.data(), begin_part(wanted).size());
  } else {
    missing_ = wanted - std::min(wanted, got.size());
    error_ = missing_ ? MPI_ERR_COUNT : MPI_ERR_TRUNCATE;
  }
  link_.buffers().give_back(std::exchange(carried_, {}));
}

}  // namespace pycoll

// The sending side of an MpiQueue.
//
// MPI completes an eager send at once, and a slow receiver's MPI buffers it. For backpressure, one message in every
// kAhead bytes of a collective is synchronous. The users' messages are bounded by their credit.
#include <cstring>
#include <utility>

#include "core/copy.h"
#include "transport/mpi/mpi_queue.h"
#include "transport/mpi/mpi_request.h"

namespace pycoll {
namespace {

constexpr size_t kAhead = 8 << 20;
constexpr size_t kEnvelope = 64;  // the overhead in bytes that each message counts
// Some MPIs make a send of this size wait for its receive, so no algorithm relies on the opposite.
constexpr size_t kMayWait = 16 << 10;
// A receiver gets these seconds to say that it is ready, and about the time that copying the array would take.
constexpr double kRoundTrip = 200e-6, kSecondsPerByte = 0.25e-9;

}  // namespace

// Sends the next piece. Returns false if it has to wait for the receiver.
bool MpiQueue::send_piece() {
  Transfer& first = *transfers_[next_];
  if (first.cut == Cut::undecided && !decide_cut(first)) return false;
  may_be_header(first) ? send_header() : send_part(false);
  return true;
}

void MpiQueue::send_header() {
  const bool has_payload = transfers_[next_]->is_header && next_ + 1 < transfers_.size();
  Transfer* const payload = has_payload ? transfers_[next_ + 1] : nullptr;
  const bool is_undecided = payload && payload->cut == Cut::undecided;
  // A collective starts with a handshake, so no rank is more than one of them ahead.
  unacknowledged_ = 0;
  // Forced compression keeps to eager pieces, because the first long one could not be compressed.
  if (is_undecided && !compression_.is_forced() && is_acknowledged()) return ask_if_ready(*payload);
  if (is_undecided) payload->cut = Cut::eager;
  send_part(payload && payload->cut == Cut::eager && !payload->memory.empty());
}

// An error shows in the next send.
bool MpiQueue::is_acknowledged() {
  MpiPiece& piece = acknowledgement_;
  if (!piece.buffer) return true;
  int done = 0;
  MPI_Status status;
  int code = poll_request(&piece.request, &done, &status);
  if (code == MPI_SUCCESS && done && std::memcmp(piece.landing, inbox_.get(), sizeof *inbox_) != 0) {
    done = 0;  // This was the answer of a closed group.
    code = receive_answer();
  }
  if (code != MPI_SUCCESS) {
    piece.request = MPI_REQUEST_NULL;
    link_.buffers().abandon(std::exchange(piece, {}));
  } else if (done) {
    int bytes = 0;
    MPI_Get_count(&status, MPI_BYTE, &bytes);
    is_ready_ = size_t(bytes) == kReadyBytes;
    link_.buffers().give_back(std::exchange(piece, {}));
  }
  return !piece.buffer;
}

int MpiQueue::receive_answer() {
  return MPI_Irecv(acknowledgement_.landing, kReadyBytes, MPI_BYTE, peer_, link_.tags().ready_tag(*inbox_),
                   link_.comm(), &acknowledgement_.request);
}

// The receiver answers when it posts its receive of the payload. It is not ready if it only puts the message aside.
void MpiQueue::ask_if_ready(const Transfer& payload) {
  acknowledgement_ = link_.buffers().take(kReadyBytes);
  is_ready_ = false;
  acknowledgement_.landing = acknowledgement_.buffer.get();
  error_ = receive_answer();
  if (error_ != MPI_SUCCESS) return link_.buffers().give_back(std::exchange(acknowledgement_, {}));
  ready_by_ = Deadline::now() + kRoundTrip + kSecondsPerByte * double(payload.memory.size());
  const Transfer& transfer = *transfers_[next_];
  const Bytes header = begin_part(transfer.memory.size());
  MpiPiece piece = link_.buffers().take(header.size(), kQuestionBytes);
  std::fill_n(std::ranges::copy(header, piece.buffer.get()).out, kQuestionBytes, std::byte{0});
  error_ =
      start_send(piece.buffer.get(), int(header.size() + kQuestionBytes), peer_, tag_, link_.comm(), &piece.request);
  keep_if_started(std::move(piece), transfer);
}

// Chooses eager or long pieces by the receiver's answer. Returns false while that may still come in time.
bool MpiQueue::decide_cut(Transfer& transfer) {
  const bool has_answered = ready_by_ != 0 && is_acknowledged();
  if (!has_answered && Deadline::now() < ready_by_) return false;
  transfer.cut = has_answered && is_ready_ ? Cut::whole : Cut::eager;
  ready_by_ = 0;
  return true;
}

// In shared memory and over RDMA, MPI completes all but the smallest sends only when they are received. A user's short
// send has been copied, so it need not wait for that. It gives a prompt receiver a moment, because from then on MPI
// moves the piece only in later calls, or on the link's thread.
bool MpiQueue::may_leave_to_mpi(const MpiPiece& piece) {
  if (is_receiving() || traffic_ != Traffic::p2p || !piece.buffer || piece.is_unconfirmed) return false;
  if (transfers_[piece.header ? 1 : 0]->memory.size() > Transport::kShortSend) return false;
  if (leaves_at_ == 0) leaves_at_ = Deadline::now() + kRoundTrip;
  if (Deadline::now() < leaves_at_) return false;
  link_.listen();
  return true;
}

void MpiQueue::send_part(bool carries_header) {
  const Bytes header = carries_header ? begin_part(transfers_[next_]->memory.size()) : Bytes();
  const Transfer& transfer = *transfers_[next_];
  const size_t all = transfer.memory.size();
  // The receiver learns from the length of this piece that the transfer has long ones.
  const bool shows_cut = transfer.cut == Cut::whole && transfer.started == 0 && all <= limits_.buffered;
  const Bytes part = begin_part(carries_header ? std::min(all, kEagerPiece) : next_piece_bytes(transfer));
  ConstBytes payload;
  // Latency or a busy core can make the probed rate far too low.
  if (traffic_ != DeviceMemory::kDeviceTraffic && !shows_cut && compression_.considers(part.size()) &&
      compression_.should_compress(part.size(), std::max(link_rate_, compression_.throughput())))
    payload = compression_.compress(part);
  MpiPiece piece =
      piece_for(transfer, part.size(), header.size(), is_in_place(transfer) && !carries_header && payload.empty());
  if (payload.empty()) payload = part;
  piece.header = header.size();
  std::byte* const data = piece.buffer ? piece.buffer.get() : part.data();
  std::ranges::copy(header, data);
  if (piece.buffer) copy_into(data + piece.header, payload.data(), payload.size(), Stores::ordinary);
  const int bytes = int(piece.header + payload.size());
  unacknowledged_ += size_t(bytes) + kEnvelope;
  if (traffic_ == Traffic::collective && unacknowledged_ >= kAhead && part.size() >= kMayWait) {
    unacknowledged_ = 0;
    error_ = MPI_Issend(data, bytes, MPI_BYTE, peer_, tag_, link_.comm(), &piece.request);
  } else {
    error_ = start_send(data, bytes, peer_, tag_, link_.comm(), &piece.request);
  }
  keep_if_started(std::move(piece), transfer);
}

// Confirms a piece that MPI has read, and reuses its request for that. Returns false until the send has completed.
bool MpiQueue::send_confirmation(MpiPiece& piece) {
  if (piece.owner != inbox_) {
    piece.owner = inbox_;
    piece.is_exposed = false;
    if (const int code =
            start_send(inbox_.get(), sizeof *inbox_, peer_, confirmation_tag_, link_.comm(), &piece.request)) {
      piece.request = MPI_REQUEST_NULL;
      fail(code);
      return false;
    }
    if (!has_ended(piece)) return false;
  }
  --unconfirmed_;
  return true;
}

}  // namespace pycoll

// The transfers of one group to or from one peer in one traffic class, with one tag. They travel in order, as MPI
// messages ("pieces").
//
// Eager pieces are short enough for MPI to send at once. Long pieces go straight from the caller's array, which its
// owner may overwrite after a failure while MPI still reads it. So the sender confirms each long piece once MPI has
// read it, and the receiver uses none before that.
//
// A header shares its MPI message with the start of the next transfer. The receiver sees that from the length, so it
// posts nothing behind a transfer that may be a header until that has arrived. Both must be in host memory.
// A piece that is shorter than expected is compressed.
#pragma once
#include <deque>

#include "core/deadline.h"
#include "transport/compressor.h"
#include "transport/mpi/mpi_link.h"

namespace pycoll {

class MpiQueue {
 public:
  // The size of an eager piece. Up to its eager limit an MPI sends at once. Above it, both sides first exchange short
  // messages, which over TCP queue up behind the data under way. Open MPI's limit over TCP is 64 KiB, its header
  // included.
  static constexpr size_t kEagerPiece = 60 << 10;
  static constexpr size_t kLongPiece = 1 << 20;

  enum class Direction { send, receive };
  // Which pieces of a transfer MPI accesses in place. The others pass through staging buffers.
  enum class Access {
    staged,   // none
    array,    // the long ones, of a send from the caller's array
    scratch,  // all, because nobody uses the memory after a failure
    exposed,  // all, although the caller does: a device's memory, or a receive under PYCOLL_MPI_ZERO_COPY
  };
  enum class Cut { eager, whole, undecided };
  struct Transfer {
    MpiQueue* queue;
    Bytes memory;  // sends only read it
    Access access;
    std::shared_ptr<void> owner;  // keeps the memory alive, unless it is staged or on a device
    int peer;                     // by its rank in the group
    bool is_header;               // It waits for the next transfer.
    bool is_awaited = false;      // A user's call owns this memory and will complete the transfer.
    Cut cut = Cut::eager;
    size_t started = 0, finished = 0;  // bytes
    bool complete = false;
  };

  // The size thresholds of a queue, in bytes. Both ends must have the same, except for `window`.
  struct Limits {
    size_t eager;  // A transfer up to this size travels in eager pieces.
    // Up to this size a send must not wait for its receive. It takes long pieces only if the receiver is ready.
    size_t buffered;
    size_t piece;  // the longest
    // The bytes that are staged at a time. While buffers are scarce a queue still gets a long piece, so none waits for
    // another.
    size_t window;
  };

  // Creates the queue for `peer`, a rank of the link. `inbox` is the receiver's, `tag` is as in Transport::tag_of(),
  // and `link_rate` as in Compressor::should_compress().
  MpiQueue(MpiLink& link, int peer, uint32_t inbox, Traffic traffic, uint32_t tag, Direction direction, Limits limits,
           Compressor& compression, double link_rate);

  // Appends a transfer, which must stay at its address until it is complete, or the queue has failed or is abandoned.
  // A receive of long pieces reaches MPI only in start() or advance().
  void post(Transfer& transfer);
  void start();
  // Finishes and starts pieces without waiting, and returns how many have finished. It stops once `wanted` is
  // complete, because an unsuccessful MPI_Test can yield the core.
  size_t advance(const Transfer* wanted = nullptr);
  // Drops all transfers. Pieces in exposed memory get until the deadline to end.
  void abandon(Deadline deadline);

  int peer() const { return peer_; }
  Traffic traffic() const { return traffic_; }
  bool is_receiving() const { return direction_ == Direction::receive; }
  // Whether some pieces or confirmations will only reach MPI by a further advance().
  bool has_backlog() const { return has_unstarted() || (unconfirmed_ && !is_receiving()); }
  // Whether a send waits to learn if its receiver is ready. That takes a round trip, and at most a millisecond or
  // so.
  bool is_deciding() const { return ready_by_ != 0 && has_unstarted() && Deadline::now() < ready_by_; }
  // Whether a piece is under way that has not had a few round trips yet.
  bool has_just_started();
  // Estimates the wire bytes of the pieces in flight, from the compression ratio of the last one received.
  size_t wire_bytes_in_flight() const { return size_t(double(in_flight_) * wire_share_); }
  // Returns an MPI error code once no further transfer can complete, otherwise MPI_SUCCESS.
  int error() const { return pieces_.empty() ? error_ : MPI_SUCCESS; }
  // Returns the bytes by which a piece was too short, if that is the error.
  size_t missing() const { return missing_; }

 private:
  static constexpr size_t kMarkerBytes = 7;
  static constexpr size_t kReadyBytes = 5, kNotReadyBytes = 4;  // lengths of the two answers
  static constexpr size_t kQuestionBytes = 1;  // With these behind it, a header asks whether the receiver is ready.

  static bool may_be_header(const Transfer& transfer);
  static bool is_in_place(const Transfer& transfer);
  bool has_unstarted() const { return next_ < transfers_.size() && error_ == MPI_SUCCESS; }

  // These need the link's mutex. mpi_queue.cc has what both directions share.
  void start_pieces();
  bool has_room() const;
  size_t next_piece_bytes(const Transfer& transfer) const;
  Bytes begin_part(size_t bytes);
  MpiPiece piece_for(const Transfer& transfer, size_t bytes, size_t spare, bool in_place);
  void keep_if_started(MpiPiece&& piece, const Transfer& transfer);
  bool has_ended(MpiPiece& piece);
  bool finish_piece();
  void send_inbox(int tag, size_t bytes);
  void fail(int code);
  void deliver(const std::byte* data, size_t bytes);
  void abandon_pieces(Deadline deadline);

  // mpi_queue_send.cc
  bool send_piece();
  void send_header();
  bool is_acknowledged();
  bool decide_cut(Transfer& transfer);
  bool may_leave_to_mpi(const MpiPiece& piece);
  int receive_answer();
  void ask_if_ready(const Transfer& payload);
  void send_part(bool carries_header);
  bool send_confirmation(MpiPiece& piece);

  // mpi_queue_receive.cc
  bool skip_to_marker();
  void receive_piece();
  void learn_cut(MpiPiece& piece);
  void receive_confirmation(MpiPiece& piece);
  bool unpack(MpiPiece& piece);
  bool decompress(const MpiPiece& piece);
  void deliver_carried();

  MpiLink& link_;
  const int peer_;
  const Traffic traffic_;
  const int tag_, confirmation_tag_;
  // The inbox number, sent in each confirmation to tell it from those of a closed group with the same tags.
  const std::shared_ptr<uint32_t> inbox_;
  const Direction direction_;
  const Limits limits_;
  Compressor& compression_;
  const double link_rate_;
  bool needs_marker_;
  bool awaits_length_ = false;  // The last piece is a receive whose length says what follows.
  MpiPiece carried_;            // This header has brought the start of the next transfer.
  MpiPiece acknowledgement_;    // the receive of the answer to ask_if_ready()
  size_t unacknowledged_ = 0;   // bytes of a collective since its last synchronous send
  double leaves_at_ = 0;        // From then on, a short send no longer waits for MPI.
  double noticed_ = 0;          // when has_just_started() first saw the newest piece
  double ready_by_ = 0;         // An undecided transfer waits until then for its receiver to say that it is ready.
  bool is_ready_ = false;       // The receiver has said that it is ready.
  std::deque<Transfer*> transfers_;
  size_t next_ = 0;  // the first transfer with a piece that has not started
  std::deque<MpiPiece> pieces_;
  size_t unconfirmed_ = 0;              // how many of `pieces_` lack their confirmation
  size_t in_flight_ = 0, missing_ = 0;  // bytes
  double wire_share_ = 1;
  int error_ = MPI_SUCCESS;
};

}  // namespace pycoll

// The transfers of one group to or from one peer in one traffic class. They travel in order, in pieces, through a
// window of staging buffers. Cost: one copy of every byte on each side.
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
  // Up to its eager limit an MPI sends at once. Above, both sides first exchange short messages, which over TCP queue
  // up behind the data under way. Open MPI's limit over TCP is 64 KiB, its header included. So this is the longest
  // piece that travels, until an array is too long to be sent ahead of its receive.
  static constexpr size_t kEagerPiece = 60 << 10;
  static constexpr size_t kLongPiece = 1 << 20;

  enum class Direction { send, receive };
  struct Transfer {
    MpiQueue* queue;
    Bytes memory;                      // sends only read it
    bool in_place;                     // It is not staged.
    int peer;                          // by its rank in the group
    bool is_header;                    // It waits for the next transfer.
    size_t started = 0, finished = 0;  // bytes
    bool complete = false;
  };

  struct Limits {
    size_t eager;  // Longer transfers travel in long pieces.
    // Bytes that are staged. While buffers are scarce a queue still gets a long piece, so none waits for another.
    size_t window;
  };

  // `peer` is a rank of the link, and `inbox` is the receiver's. `link_rate` is as Compressor takes it.
  MpiQueue(MpiLink& link, int peer, uint32_t inbox, Traffic traffic, Direction direction, Limits limits,
           Compressor& compression, double link_rate);

  // The transfer must stay where it is until it is complete, or the queue has failed or is abandoned.
  void post(Transfer& transfer);
  // Finishes and starts pieces without waiting, and returns how many have finished. It stops once `wanted` is
  // complete, because a test in vain can yield the core.
  size_t advance(const Transfer* wanted = nullptr);
  // Drops all transfers. Pieces that are not staged get until the deadline to end.
  void abandon(Deadline deadline);

  bool is_receiving() const { return direction_ == Direction::receive; }
  // Whether some pieces will only reach MPI by a further advance().
  bool has_backlog() const { return next_ < transfers_.size() && error_ == MPI_SUCCESS; }
  // An error code of MPI's once no further transfer will complete.
  int error() const { return pieces_.empty() ? error_ : MPI_SUCCESS; }
  // Bytes by which a piece was too short, if that is the error.
  size_t missing() const { return missing_; }

 private:
  // These need the link's mutex.
  void start_pieces();
  size_t next_piece_bytes(const Transfer& transfer) const;
  Bytes begin_part(size_t bytes);
  void send_piece();
  void receive_piece();
  void keep_if_started(MpiPiece piece);
  void deliver(const std::byte* data, size_t bytes);
  void deliver_carried();
  bool finish_piece();
  bool decompress(const MpiPiece& piece, size_t received);
  void abandon_pieces(Deadline deadline);
  bool send_marker();
  bool skip_to_marker();

  MpiLink& link_;
  const int peer_, tag_;
  const uint32_t inbox_;
  const Direction direction_;
  const Limits limits_;
  Compressor& compression_;
  const double link_rate_;
  bool needs_marker_;
  bool awaits_header_ = false;  // The last piece is a receive that may be a header.
  MpiPiece carried_;            // This header has brought so many bytes of the next transfer.
  size_t carried_size_ = 0;
  std::deque<Transfer*> transfers_;
  size_t next_ = 0;  // the first transfer with a piece that has not started
  std::deque<MpiPiece> pieces_;
  size_t staged_ = 0, missing_ = 0;  // bytes
  int error_ = MPI_SUCCESS;
};

}  // namespace pycoll

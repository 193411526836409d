// The receiving side of one traffic class from a peer, which reads straight into the posted buffers. A message without
// a posted receive stays in the kernel, whose buffers eventually fill and block the sender. It is copied aside only if
// a wanted message may lie behind it.
#pragma once
#include <array>
#include <deque>
#include <memory>
#include <vector>

#include "core/bytes.h"
#include "transport/tcp/data/frame.h"
#include "transport/tcp/link/connection.h"
#include "transport/transport.h"

namespace pycoll::tcp {

class Incoming {
 public:
  // Posts a receive into `to` for the next message with that tag. `done` is set once it has arrived.
  void want(Bytes to, bool& done, uint32_t tag = 0);

  // Adds a stream that the sender calls `number`. ready() identifies it by its index here.
  void add(SharedConnection connection, uint32_t number);
  // Adds the reverse direction of a connection that this rank has opened, which the peer may start to use.
  void add_way_back(SharedConnection connection);
  // Sets whether chunks come only once, and in message order on each stream. Then none has to be copied aside.
  void expect_order(bool ordered) { ordered_ = ordered; }
  size_t streams() const { return streams_.size(); }
  bool has(uint32_t number) const;
  // Marks a stream as readable. With `ending`, a short read may not be the last.
  void ready(size_t place, bool ending) {
    if (place >= streams_.size()) return;
    streams_[place]->readable = true;
    streams_[place]->ending |= ending;
  }
  // Reads all that has arrived. Raises TransportError for invalid data.
  void read();
  // Reads the ordered stream that brought the last chunk, without waiting for an epoll event.
  void try_read();
  // Whether the last active stream is within a long chunk, and wakes its thread only once the rest has arrived.
  bool is_deferred() const { return last_ && last_->is_deferred; }
  // Delays the acknowledgements of the last active stream, for when no data goes back that could carry them.
  void delay_acknowledgements();

  // Whether a posted receive may still complete: some stream has neither ended nor is blocked by an unwanted message.
  bool open() const;
  // Whether a stream has lost bytes, or has ended within a chunk that no other has brought or can bring.
  bool broken() const;

 private:
  struct PostedReceive {
    uint32_t tag, number;
    Bytes to;
    size_t missing;
    bool* done;
    std::vector<uint64_t> chunks;  // the offsets of the chunks that have arrived
  };
  struct Stream {
    SharedConnection connection;
    uint32_t number;
    bool readable = true, ending = false, held_up = false, is_deferred = false;
    Frame frame{};
    Bytes rest{};  // the unfilled part of the current chunk's destination
    bool within = false;
    bool spare = false;  // The chunk is a duplicate, and is discarded.
    bool early = false;  // The chunk goes to `aside`, since it is compressed or nobody wants its message yet.
    std::vector<std::byte> aside{};
    // The read-ahead buffer, for the frames and short chunks that follow a chunk.
    std::array<std::byte, 4096> ahead{};
    size_t begin = 0, end = 0;
  };

  // A chunk without a posted receive, copied aside so that it does not block its stream. A compressed chunk is also
  // held here, and decoded once it is complete and its receive is posted.
  struct UnexpectedChunk {
    Frame frame;
    std::vector<std::byte> bytes;
  };

  void read(Stream& stream);
  bool advance(Stream& stream);
  bool begin_chunk(Stream& stream);
  bool is_early(const Frame& frame) const { return int32_t(frame.message - next_[frame.tag]) >= 0; }
  bool may_hide_wanted(const Frame& frame) const;
  size_t place_of(const Frame& frame) const;
  Bytes landing(const Frame& frame) const;
  void land(const Frame& frame);
  void take_early();
  bool is_spare(const Frame& frame) const;
  void make_spare(Stream& stream, size_t left);
  void take_ahead(Stream& stream);
  bool receive(Stream& stream);
  void finish_chunk(Stream& stream);

  std::vector<std::unique_ptr<Stream>> streams_;
  Stream* last_ = nullptr;  // the stream that brought the last chunk
  bool ordered_ = false, called_ = false, failed_ = false;
  bool has_cut_header_ = false;         // A stream has ended within the header of a frame.
  std::deque<PostedReceive> wanted_;    // the posted receives that are not complete
  std::array<uint32_t, kTags> next_{};  // by tag, the number of the first message that nobody has wanted
  std::vector<std::byte> nowhere_;      // the destination of duplicate chunks
  std::vector<UnexpectedChunk> early_;
  std::vector<Frame> cut_;  // chunks within which streams have ended
};

}  // namespace pycoll::tcp

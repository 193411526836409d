// The messages of one traffic class that a peer sends to this rank: received straight into the memory where they are
// wanted. What nobody wants yet stays with the system, whose buffers are full some time; then the sender waits. It is
// put aside only if something that is wanted may lie behind it.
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
  // The next message with that tag, in the order sent, goes to `to`. done is set to true when it is there.
  void want(Bytes to, bool& done, uint32_t tag = 0);

  // The next stream; ready() calls it by its place among them. number: as the sender numbers it.
  void add(SharedConnection connection, uint32_t number);
  // The way back of a connection that this rank has made, and that the peer may come to use.
  void add_way_back(SharedConnection connection);
  // Whether no chunk comes twice, and each stream keeps the order of messages. Then none has to be put aside.
  void expect_order(bool ordered) { ordered_ = ordered; }
  size_t streams() const { return streams_.size(); }
  bool has(uint32_t number) const;
  // The stream can be read again. ending: a short read may not be the last.
  void ready(size_t place, bool ending) {
    if (place >= streams_.size()) return;
    streams_[place]->readable = true;
    streams_[place]->ending |= ending;
  }
  // Takes what there is. Raises TransportError if it cannot be right.
  void read();
  // The same without being told that there is something, of the ordered stream that has brought the last chunk.
  void try_read();
  // Whether that stream is in a long chunk, and wakes its thread only when the rest has come.
  bool is_deferred() const { return last_ && last_->is_deferred; }
  // For that stream, if nothing is sent back over it that acknowledgements could travel with.
  void delay_acknowledgements();

  // Whether a message that is wanted may still come: some stream has not ended, nor is it held up by one that nobody
  // wants.
  bool open() const;
  // Whether a stream has lost bytes, or has ended within a chunk that no other has brought or can bring.
  bool broken() const;

 private:
  struct Wanted {
    uint32_t tag, number;
    Bytes to;
    size_t missing;
    bool* done;
    std::vector<uint64_t> chunks;  // where those lie that have come
  };
  struct Stream {
    SharedConnection connection;
    uint32_t number;
    bool readable = true, ending = false, held_up = false, is_deferred = false;
    Frame frame{};
    Bytes rest{};  // of the chunk under way, where it goes
    bool within = false;
    bool spare = false;  // the chunk has come by another stream, and goes nowhere
    bool early = false;  // The chunk goes to `aside`, since it is compressed or nobody wants its message yet.
    std::vector<std::byte> aside{};
    // What came behind a chunk: the next frames, and short chunks.
    std::array<std::byte, 4096> ahead{};
    size_t begin = 0, end = 0;
  };

  // A chunk of a message that nobody wants yet, taken from a stream that another one may need. A compressed
  // chunk takes the same way, and is decoded once it is whole and wanted.
  struct Early {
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
  Stream* last_ = nullptr;  // that has brought the last chunk
  bool ordered_ = false, called_ = false, failed_ = false;
  bool has_cut_header_ = false;         // A stream has ended within the header of a frame.
  std::deque<Wanted> wanted_;           // that are not complete
  std::array<uint32_t, kTags> next_{};  // by tag, the number of the first message that nobody has wanted
  std::vector<std::byte> nowhere_;      // what is spare
  std::vector<Early> early_;
  std::vector<Frame> cut_;  // chunks within which streams have ended
};

}  // namespace pycoll::tcp

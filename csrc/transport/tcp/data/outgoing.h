// The messages of one traffic class that this rank sends to a peer. They are cut into chunks, which go to whichever
// stream is free, so that a slow one takes fewer.
#pragma once
#include <array>
#include <deque>
#include <memory>
#include <optional>
#include <vector>

#include "core/bytes.h"
#include "transport/compressor.h"
#include "transport/tcp/data/flows.h"
#include "transport/tcp/data/frame.h"
#include "transport/tcp/data/kept.h"
#include "transport/tcp/data/link_rate.h"
#include "transport/tcp/data/shared_window.h"
#include "transport/tcp/link/connection.h"
#include "transport/transport.h"

namespace pycoll::tcp {

// How the chunks of a message are compressed.
struct Coding {
  Compressor* compressor = nullptr;  // null if they are not compressed
  std::optional<DType> padded = {};  // They have elements of this type, and get a fixed length.
};

class Outgoing final : public SharedWindow::Sender {
 public:
  // Queues a message. `done` is set once the kernel has accepted all of it.
  void send(ConstBytes bytes, bool& done, Coding coding = {}, uint32_t tag = 0);
  // Keeps using the memory of long messages after they are done, until reclaim(). The later that comes, the less has to
  // be copied.
  void lend() { lends_ = true; }
  void reclaim(ConstBytes bytes);
  void reclaim_all();
  // Limits the compressed chunks in the kernel's buffers, since each is copied for replay until it has arrived. This is
  // not for point-to-point messages, which may rely on those buffers.
  void limit_compressed() { limits_compressed_ = true; }

  // Adds a stream, which gets no chunk until ready() is called with its index.
  void add(SharedConnection connection);
  // Moves the first stream to the reverse direction of a connection that the peer has opened. Returns false, and
  // changes nothing, while its own connection has data in flight.
  bool move_to(const SharedConnection& connection);
  size_t streams() const { return streams_.size(); }
  // Returns the statistics of all streams together; `busy` is that of the busiest.
  Progress progress() const;
  // Whether any connection uses loss-based congestion control.
  bool follows_losses() const;
  Backlog backlog() const override;
  // Marks a stream as writable.
  void ready(size_t place);
  // Writes as much as the kernel accepts.
  void write() override;

  // Sets how many streams take turns, where chunks are not kept.
  void spread(size_t streams);

  // Starts keeping chunks until they have arrived. Periodic calls of write() resend a late one over another stream.
  void keep() { keeps_ = true; }
  bool keeps() const { return keeps_; }
  // Measures the speed of each stream, and shares messages among them accordingly.
  void share();
  // Makes long chunks wait for room in this window.
  void join(SharedWindow& window) { window_ = &window; }
  // Gives priority to the messages with this tag, then to the tags that follow it, where chunks are kept.
  void prefer(const uint32_t& oldest_tag) { oldest_tag_ = &oldest_tag; }
  // Reports sent and acknowledged bytes to the meter, unless the round trip is below `nearest` seconds.
  void feed(RateMeter& meter, double nearest) { meter_ = &meter, nearest_ = nearest; }
  // Returns the round trip without queueing in seconds, where chunks are kept, or 0 before the first chunk.
  double round_trip() const override { return round_trip_; }

  // Returns the system's error text if queued messages can never be sent, otherwise null.
  const char* broken() const { return sending_.empty() ? nullptr : broken_; }
  // Gives up the delivery of what has been sent.
  void discard();

 private:
  struct Message {
    uint32_t tag, number;
    ConstBytes bytes;
    bool* done;
    Coding coding;
    size_t given = 0;    // bytes handed to streams
    size_t open = 0;     // chunks that streams have not written yet
    bool begun = false;  // Even an empty message has one chunk.
    bool complete() const { return begun && open == 0 && given == bytes.size(); }
  };
  struct Chunk {
    Frame frame;
    ConstBytes bytes;
  };
  static constexpr size_t kBatch = 8;  // chunks per system call
  struct Stream {
    SharedConnection connection;  // null once it has ended
    bool writable = false;
    size_t chunk = Frame::kMost;    // bytes
    double speed = 0;               // bytes per second; 0: the connection is not made yet
    int pause = 0, next_pause = 1;  // calls of share() that a slow stream sits out, now and next time
    std::array<Chunk, kBatch> batch{};
    size_t chunks = 0, written = 0;               // chunks in the batch; bytes written of the first, with its frame
    std::shared_ptr<UnackedChunks::Copy> copy{};  // the current chunk, where chunks are kept
    std::vector<std::byte> compressed{};  // Where they are not kept, only the last chunk of a batch can be compressed.
    uint64_t given = 0;                   // bytes handed to the kernel
    uint64_t metered = 0;                 // bytes reported to the meter as arrived
    UnackedChunks kept{};
    double patience = 1;  // seconds after which a chunk counts as late, relative to another stream
    // The bytes that have left, while this stream probes the round trip and another one can send.
    std::optional<uint64_t> held_from{};
    double loaded = 0;  // when it last had chunks that had not arrived
    bool takes_chunks() const { return pause == 0 && !held_from; }
    uint64_t arrived() const { return given - std::min<uint64_t>(given, connection ? connection->unanswered() : 0); }
    Progress progress() const { return connection ? connection->on_socket(&Socket::progress) : Progress(); }
  };

  void write_in_turns();
  bool begin_batch(Stream& stream);
  Message* next_message();
  bool begin_chunk(Stream& stream);
  void begin(Stream& stream, const Frame& frame, std::shared_ptr<UnackedChunks::Copy> copy);
  bool should_compress(Coding coding, size_t bytes);
  double link_rate();
  void update();
  void look_for_probes(double now);
  void note_round_trip(Stream& stream);
  void note_arrivals(Stream& stream, uint64_t arrived);
  bool begin_late(Stream& stream, double times_patience);
  bool write(Stream& stream);
  bool lose(const char* why);
  void finish_chunk(Stream& stream, const Frame& frame);

  std::vector<std::unique_ptr<Stream>> streams_;
  std::deque<Message> sending_;
  std::array<uint32_t, kTags> next_{};  // by tag, the number of the next message
  size_t spread_ = 1, turn_ = 0;        // streams that take turns, and whose turn it is
  bool keeps_ = false, lends_ = false, compresses_ = false, limits_compressed_ = false;
  double checked_at_ = 0;  // when late chunks were last looked for
  SharedWindow* window_ = nullptr;
  const uint32_t* oldest_tag_ = nullptr;
  RateMeter* meter_ = nullptr;
  double round_trip_ = 0, nearest_ = 0;
  LinkRate link_rate_;
  size_t sampled_ = 0;  // The streams give its samples in turns.
  const char* broken_ = nullptr;
};

}  // namespace pycoll::tcp

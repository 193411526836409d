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
  Compressor* compressor = nullptr;  // null: not at all
  std::optional<DType> padded = {};  // They have elements of this type, and get a fixed length.
};

class Outgoing final : public SharedWindow::Sender {
 public:
  // done is set to true when the system has taken all of it.
  void send(ConstBytes bytes, bool& done, Coding coding = {}, uint32_t tag = 0);
  // From now on the memory of long messages stays in use when they are done, until it is reclaimed. The later that is,
  // the less of it has to be copied.
  void lend() { lends_ = true; }
  void reclaim(ConstBytes bytes);
  void reclaim_all();
  // Compressed chunks are copied for replay until they have arrived, so from now on the system takes only a few of
  // them. This is not for the users' messages, which may rely on its buffers.
  void limit_compressed() { limits_compressed_ = true; }

  // The next stream; ready() calls it by its place among them. It gets no chunk before that.
  void add(SharedConnection connection);
  // The first stream goes on over the way back of a connection that the peer has made. False, and nothing changes,
  // while its own connection still has something to bring.
  bool move_to(const SharedConnection& connection);
  size_t streams() const { return streams_.size(); }
  // Of all streams; busy: the busiest one.
  Progress progress() const;
  // Whether one of the connections does, as Socket's.
  bool follows_losses() const;
  Backlog backlog() const override;
  // The stream can be written.
  void ready(size_t place);
  // Gives the system what it takes.
  void write() override;

  // Where chunks are not kept: from now on so many streams take turns.
  void spread(size_t streams);

  // From now on chunks are kept until they have arrived. One that takes long goes over another stream as well; write(),
  // called now and then, sees to it.
  void keep() { keeps_ = true; }
  bool keeps() const { return keeps_; }
  // From now on streams share messages, each by its speed, which is looked at now.
  void share();
  // From now on long chunks wait for room in this window.
  void join(SharedWindow& window) { window_ = &window; }
  // From now on, where chunks are kept, the messages with this tag go first, and then those of the tags that follow it.
  void prefer(const uint32_t& oldest_tag) { oldest_tag_ = &oldest_tag; }
  // From now on the meter learns what is sent and what arrives, unless the peer is nearer than so many seconds.
  void feed(RateMeter& meter, double nearest) { meter_ = &meter, nearest_ = nearest; }
  // Seconds to the peer and back, without queues, where chunks are kept; 0 before the first one.
  double round_trip() const override { return round_trip_; }

  // Why messages will never be sent, in the system's words; null if nothing stands in their way.
  const char* broken() const { return sending_.empty() ? nullptr : broken_; }
  // What has been sent need not arrive any more.
  void discard();

 private:
  struct Message {
    uint32_t tag, number;
    ConstBytes bytes;
    bool* done;
    Coding coding;
    size_t given = 0;    // to streams
    size_t open = 0;     // chunks that streams have not written yet
    bool begun = false;  // one without bytes has a chunk, too
    bool complete() const { return begun && open == 0 && given == bytes.size(); }
  };
  struct Chunk {
    Frame frame;
    ConstBytes bytes;
  };
  static constexpr size_t kBatch = 8;  // chunks that the system is given at once
  struct Stream {
    SharedConnection connection;  // null once it has ended
    bool writable = false;
    size_t chunk = Frame::kMost;    // bytes
    double speed = 0;               // bytes a second; 0: the connection is not made yet
    int pause = 0, next_pause = 1;  // calls of share() until it gets something again, as it is slow; and the next time
    std::array<Chunk, kBatch> batch{};
    size_t chunks = 0, written = 0;       // in the batch; bytes of the first, with its frame
    std::shared_ptr<Kept::Copy> copy{};   // of the chunk, where they are kept
    std::vector<std::byte> compressed{};  // Where they are not kept, only the last chunk of a batch can be compressed.
    uint64_t given = 0;                   // bytes, to the system
    uint64_t metered = 0;                 // of those, that the meter knows to have arrived
    Kept kept{};
    double patience = 1;  // seconds after which a chunk that another stream was given later should have arrived
    // So many of its bytes have left, if it is probing the round trip while another stream can send.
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
  void begin(Stream& stream, const Frame& frame, std::shared_ptr<Kept::Copy> copy);
  bool should_compress(Coding coding, size_t bytes);
  double link_rate();
  void look();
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
  double looked_ = 0;  // when, for chunks that take long
  SharedWindow* window_ = nullptr;
  const uint32_t* oldest_tag_ = nullptr;
  RateMeter* meter_ = nullptr;
  double round_trip_ = 0, nearest_ = 0;
  LinkRate link_rate_;
  size_t sampled_ = 0;  // The streams give its samples in turns.
  const char* broken_ = nullptr;
};

}  // namespace pycoll::tcp

// The messages of one traffic class that this rank sends to a peer. They are cut into chunks, which go to whichever
// stream is free, so that a slow one takes fewer.
#pragma once
#include <array>
#include <deque>
#include <memory>
#include <vector>

#include "core/bytes.h"
#include "transport/tcp/frame.h"
#include "transport/tcp/hello.h"
#include "transport/tcp/kept.h"
#include "transport/tcp/socket.h"

namespace pycoll::tcp {

class Outgoing {
 public:
  // done is set to true when the system has taken all of it.
  void send(ConstBytes bytes, bool& done);

  // The next stream; ready() calls it by its place among them. The connection may still be under way; hello goes first.
  void add(Socket socket, const Hello& hello);
  size_t streams() const { return streams_.size(); }
  // Whether some stream has not said yet who it is.
  bool greeting() const;
  // Of all streams; busy: the busiest one.
  Progress progress() const;
  // The stream can be written again.
  void ready(size_t place) { streams_[place]->writable = bool(streams_[place]->socket); }
  // Gives the system what it takes.
  void write();

  // From now on chunks are kept until they have arrived. One that takes long goes over another stream as well; write(),
  // called now and then, sees to it.
  void keep() { keeps_ = true; }
  // From now on streams share messages, each by its speed, which is looked at now.
  void share();

  // Why messages will never be sent, in the system's words; null if nothing stands in their way.
  const char* broken() const { return sending_.empty() ? nullptr : broken_; }
  void fail(const char* why) { broken_ = why; }

 private:
  struct Message {
    uint32_t number;
    ConstBytes bytes;
    bool* done;
    size_t given = 0;    // to streams
    size_t open = 0;     // chunks that streams have not written yet
    bool begun = false;  // one without bytes has a chunk, too
    bool complete() const { return begun && open == 0 && given == bytes.size(); }
  };
  struct Stream {
    Socket socket;
    bool writable = true;
    size_t chunk = Frame::kMost;    // bytes
    double speed = 0;               // bytes a second; 0: the connection is not made yet
    int pause = 0, next_pause = 1;  // calls of share() until it gets something again, as it is slow; and the next time
    std::array<std::byte, sizeof(Hello) + sizeof(Frame)> head{};
    size_t head_begin = 0, head_end = 0;
    ConstBytes rest{};
    uint32_t message = 0;
    bool within = false;                 // a chunk
    std::shared_ptr<Kept::Copy> copy{};  // of the chunk, where they are kept
    uint64_t given = 0;                  // bytes, to the system
    Kept kept{};
    double patience = 1;  // seconds after which a chunk that another stream was given later should have arrived
    bool pending() const { return within || head_begin < head_end; }
  };

  bool begin_chunk(Stream& stream);
  void begin(Stream& stream, const Frame& frame, ConstBytes bytes);
  void begin(Stream& stream, const Frame& frame, std::shared_ptr<Kept::Copy> copy);
  void look();
  bool begin_late(Stream& stream, double times_patience);
  bool write(Stream& stream);
  bool lose(Stream& stream, const char* why);
  void finish_chunk(Stream& stream);

  std::vector<std::unique_ptr<Stream>> streams_;
  std::deque<Message> sending_;
  uint32_t next_ = 0;  // number of the next message
  bool keeps_ = false;
  double looked_ = 0;  // when, for chunks that take long
  const char* broken_ = nullptr;
};

}  // namespace pycoll::tcp

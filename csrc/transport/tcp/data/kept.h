// Copies of the unacknowledged chunks of a connection to a far peer. Where a packet is lost, the connection may need
// several round trips to notice and to send it again; another one can bring the chunk meanwhile.
// A chunk is duplicated only once later ones have arrived, since duplicating it at once is slower under packet loss.
#pragma once
#include <cstdint>
#include <deque>
#include <memory>
#include <vector>

#include "core/bytes.h"
#include "transport/tcp/data/frame.h"

namespace pycoll::tcp {

class UnackedChunks {
 public:
  // A copy of a chunk's bytes, since the message's memory may be reused before they arrive.
  struct Copy {
    std::vector<std::byte> bytes;
    bool written = false;  // some connection has taken all of it
  };
  struct Chunk {
    Frame frame;
    std::shared_ptr<Copy> copy;
    double begun;    // seconds of Deadline's clock
    uint64_t end;    // its end offset in the connection's stream
    bool elsewhere;  // Another connection sends it too.
  };

  void add(const Frame& frame, std::shared_ptr<Copy> copy, double now, uint64_t end) {
    chunks_.push_back({frame, std::move(copy), now, end, false});
  }
  // Drops the chunks within the first `arrived` bytes of the connection.
  void drop(uint64_t arrived) {
    while (!chunks_.empty() && chunks_.front().end <= arrived) chunks_.pop_front();
  }
  // Returns the first chunk that was begun before `moment` and that no other connection sends, or null.
  Chunk* late(double moment) {
    for (Chunk& chunk : chunks_) {
      if (chunk.begun >= moment) return nullptr;
      if (!chunk.elsewhere) return &chunk;
    }
    return nullptr;
  }
  // Returns the first chunk that ends after offset `bytes` and that no other connection sends, or null.
  Chunk* behind(uint64_t bytes) {
    for (Chunk& chunk : chunks_)
      if (chunk.end > bytes && !chunk.elsewhere) return &chunk;
    return nullptr;
  }
  bool is_empty() const { return chunks_.empty(); }
  // Returns when the oldest chunk was begun, or `now` if there is none.
  double since(double now) const { return chunks_.empty() ? now : chunks_.front().begun; }

 private:
  std::deque<Chunk> chunks_;
};

}  // namespace pycoll::tcp

// The chunks that a connection to a far peer has taken and that may not have arrived. Where a packet is lost, the
// connection may need several round trips to notice and to send it again; another one can bring the chunk meanwhile.
// A chunk is duplicated only once later ones have arrived, since duplicating it at once is slower under packet loss.
#pragma once
#include <cstdint>
#include <deque>
#include <memory>
#include <vector>

#include "core/bytes.h"
#include "transport/tcp/data/frame.h"

namespace pycoll::tcp {

class Kept {
 public:
  // The message's own memory may be used for other things before it has arrived.
  struct Copy {
    std::vector<std::byte> bytes;
    bool written = false;  // some connection has taken all of it
  };
  struct Chunk {
    Frame frame;
    std::shared_ptr<Copy> copy;
    double begun;    // seconds of Deadline's clock
    uint64_t end;    // its last byte's place among all that the connection was given
    bool elsewhere;  // another one sends it, too
  };

  void add(const Frame& frame, std::shared_ptr<Copy> copy, double now, uint64_t end) {
    chunks_.push_back({frame, std::move(copy), now, end, false});
  }
  // So many bytes of the connection have arrived.
  void drop(uint64_t arrived) {
    while (!chunks_.empty() && chunks_.front().end <= arrived) chunks_.pop_front();
  }
  // The first that was begun before `moment`, and that no other connection sends; null if there is none.
  Chunk* late(double moment) {
    for (Chunk& chunk : chunks_) {
      if (chunk.begun >= moment) return nullptr;
      if (!chunk.elsewhere) return &chunk;
    }
    return nullptr;
  }
  // The first that ends behind so many bytes of the connection, and that no other one sends; null if there is none.
  Chunk* behind(uint64_t bytes) {
    for (Chunk& chunk : chunks_)
      if (chunk.end > bytes && !chunk.elsewhere) return &chunk;
    return nullptr;
  }
  bool is_empty() const { return chunks_.empty(); }
  // When the first was begun; now, if there is none.
  double since(double now) const { return chunks_.empty() ? now : chunks_.front().begun; }

 private:
  std::deque<Chunk> chunks_;
};

}  // namespace pycoll::tcp

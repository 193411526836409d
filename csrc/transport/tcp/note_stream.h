// A connection between two processes for what they tell each other beside the data. See docs/wire.md.
#pragma once
#include <cstring>
#include <vector>

#include "transport/link.h"
#include "transport/tcp/socket.h"

namespace pycoll::tcp {

// What a note follows, or stands alone: a sign of life, or the rank that another one has lost.
struct Word {
  enum class Kind : uint32_t { heartbeat, note, lost };
  Kind kind;
  int32_t rank;  // of kind lost, in the link
};

class NoteStream {
 public:
  NoteStream() = default;
  explicit NoteStream(Socket socket) : socket_(std::move(socket)) {}

  const Socket& socket() const { return socket_; }
  explicit operator bool() const { return bool(socket_); }
  void close() { socket_.close(); }

  // Sends at once what the system takes, and the rest when write() is called. Who does not read loses what is too much.
  void send(const Word& word, const Note* note = nullptr);
  void write();
  // Whether the other's system has all of it, but for heartbeats: of those one is nearly always unacknowledged.
  bool flushed() const;

  // Calls take(word, note) for all that has come; false at the end, and after what nobody sends who knows better.
  template <class Take>
  bool read(Take&& take) {
    const bool open = receive();
    size_t at = 0;
    bool awaited = false;  // the sender may wait until it is flushed
    for (Word word; in_.size() - at >= sizeof word;) {
      std::memcpy(&word, in_.data() + at, sizeof word);
      if (word.kind > Word::Kind::lost) return false;
      const size_t bytes = sizeof word + (word.kind == Word::Kind::note ? sizeof(Note) : 0);
      if (in_.size() - at < bytes) break;
      Note note{};
      if (word.kind == Word::Kind::note) {
        std::memcpy(&note, in_.data() + at + sizeof word, sizeof note);
        terminate(note);
      }
      at += bytes;
      awaited |= word.kind != Word::Kind::heartbeat;
      take(word, note);
    }
    if (awaited) socket_.acknowledge();
    in_.erase(in_.begin(), in_.begin() + ptrdiff_t(at));
    return open;
  }

 private:
  bool receive();
  // Texts end within their fields, whoever wrote them.
  static void terminate(Note& note);

  Socket socket_;
  std::vector<std::byte> in_, out_;
  size_t heartbeat_bytes_ = 0;  // sent since the last other word
};

}  // namespace pycoll::tcp

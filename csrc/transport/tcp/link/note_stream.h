// The control connection between two processes. See docs/internals/wire.md.
#pragma once
#include <cstring>
#include <vector>

#include "transport/link.h"
#include "transport/tcp/link/connection.h"

namespace pycoll::tcp {

// A fixed-size control message, which stands alone or precedes a Note.
struct ControlMessage {
  enum class Kind : uint32_t {
    heartbeat,  // number: as Hello::detail; value: as Hello::asks
    note,       // number: how many bytes of the Note follow; the rest are zero
    call = 3,   // number: a connection that the receiver is to dial; value: its Description
    close,      // number: a connection that the sender has closed; value: the bytes that it has sent there, or kLost
    key,        // value: the next part of the key that signs the sender's datagrams; only under TLS
    park,       // The sender is short of descriptors, and closes its sockets to the receiver.
    // These two pass from neighbour to neighbour. number: the rank that they are for.
    invite,  // value: a rank that it is to dial
    ended,   // value: a rank that has ended for certain
    // These are not relayed.
    goodbye,  // The sender closes the link. value: 1 if it has excluded the receiver
    message,  // value: the next 8 bytes of a message about certificates; number: the bytes left, including these
    // These heartbeats pass from neighbour to neighbour. number: the rank that they are for; value: their origin.
    ping,            // It is answered if the receiver's dial to the origin is in a slow handshake.
    handshake_ping,  // The origin's dial is in one, so it is answered in any case.
    reply
  };
  static constexpr Kind kLastKind = Kind::reply;
  static constexpr uint64_t kLost = ~0ull;

  Kind kind;
  uint32_t number = 0;
  uint64_t value = 0;
};

class NoteStream {
 public:
  NoteStream() = default;
  explicit NoteStream(SharedConnection connection) : connection_(std::move(connection)) {}

  explicit operator bool() const { return bool(connection_); }
  Connection& connection() const { return *connection_; }

  // Sends a message as far as the kernel accepts it, and leaves the rest to write().
  void send(const ControlMessage& word, const Note* note = nullptr);
  // Queues a message until write() is called.
  void queue(ControlMessage word, const Note* note = nullptr);
  void write();
  // Returns the bytes that the peer's kernel has not acknowledged.
  size_t backlog() const { return out_.size() + connection_->unanswered(); }
  // Whether all is acknowledged except heartbeats, of which one is nearly always in flight, gossip and `park`.
  bool flushed() const { return backlog() <= heartbeat_bytes_; }
  // Marks the last word sent; has_mark_arrived() says whether the peer's kernel has acknowledged it.
  void mark() { since_mark_ = 0; }
  bool has_mark_arrived() const { return backlog() <= since_mark_; }

  // Calls take(word, note) for each message received. Returns false at the end of the stream or after an invalid one.
  template <class Take>
  bool read(Take&& take) {
    bool awaited = false;  // the sender may wait until it is flushed
    std::optional<size_t> got;
    while ((got = receive()).value_or(0) > 0) {
      size_t at = 0;
      for (ControlMessage word; in_.size() - at >= sizeof word;) {
        std::memcpy(&word, in_.data() + at, sizeof word);
        const size_t note_bytes = word.kind == ControlMessage::Kind::note ? word.number : 0;
        if (word.kind > ControlMessage::kLastKind || note_bytes > sizeof(Note)) return false;
        const size_t bytes = sizeof word + note_bytes;
        if (in_.size() - at < bytes) break;
        Note note{};
        if (word.kind == ControlMessage::Kind::note) {
          std::memcpy(&note, in_.data() + at + sizeof word, note_bytes);
          terminate(note);
        }
        at += bytes;
        awaited |= word.kind != ControlMessage::Kind::heartbeat;
        take(word, note);
      }
      in_.erase(in_.begin(), in_.begin() + ptrdiff_t(at));
    }
    if (awaited) connection_->on_socket(&Socket::acknowledge);
    return !got;
  }

 private:
  // Reads into in_ and returns the count: nullopt if nothing is available, 0 at the end of the stream.
  std::optional<size_t> receive();
  // Null-terminates the note's strings, whatever the sender wrote.
  static void terminate(Note& note);

  SharedConnection connection_;
  std::vector<std::byte> in_, out_;
  size_t heartbeat_bytes_ = 0;  // sent since the last other word
  size_t since_mark_ = 0;       // bytes
};

}  // namespace pycoll::tcp

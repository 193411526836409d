#include "transport/tcp/link/note_stream.h"

#include <span>

namespace pycoll::tcp {
namespace {

void append(std::vector<std::byte>& to, const void* from, size_t bytes) {
  const auto* const begin = static_cast<const std::byte*>(from);
  to.insert(to.end(), begin, begin + bytes);
}

// Most of a note is for a failure. Questions and answers have none, and would crowd out the data on a slow link.
size_t bytes_in_use(const Note& note) {
  const auto bytes = std::as_bytes(std::span(&note, 1));
  size_t count = bytes.size();
  while (count > 0 && bytes[count - 1] == std::byte{0}) --count;
  return count;
}

bool is_awaited(ControlMessage::Kind kind) {
  using Kind = ControlMessage::Kind;
  return kind != Kind::heartbeat && kind != Kind::ping && kind != Kind::handshake_ping && kind != Kind::reply &&
         kind != Kind::park && kind != Kind::ended;
}

}  // namespace

void NoteStream::send(const ControlMessage& word, const Note* note) {
  queue(word, note);
  write();
}

void NoteStream::queue(ControlMessage word, const Note* note) {
  const size_t note_bytes = note ? bytes_in_use(*note) : 0;
  if (note) word.number = uint32_t(note_bytes);
  append(out_, &word, sizeof word);
  if (note) append(out_, note, note_bytes);
  since_mark_ += sizeof word + note_bytes;
  heartbeat_bytes_ = is_awaited(word.kind) ? 0 : heartbeat_bytes_ + sizeof word;
}

// Errors are left for the reader to notice.
void NoteStream::write() {
  while (!out_.empty()) {
    const iovec from[] = {{out_.data(), out_.size()}};
    std::optional<size_t> accepted;
    try {
      accepted = connection_->write(from);
    } catch (const Socket::SocketError&) {
      return out_.clear();
    }
    if (!accepted) return;
    out_.erase(out_.begin(), out_.begin() + ptrdiff_t(*accepted));
  }
}

std::optional<size_t> NoteStream::receive() {
  std::byte buffer[16384];
  const iovec to[] = {{buffer, sizeof buffer}};
  try {
    const std::optional<size_t> got = connection_->read(to);
    append(in_, buffer, got.value_or(0));
    return got;
  } catch (const Socket::SocketError&) {
    return 0;
  }
}

void NoteStream::terminate(Note& note) {
  note.status[sizeof note.status - 1] = 0;
  note.failure.host[sizeof note.failure.host - 1] = 0;
  note.failure.operation[sizeof note.failure.operation - 1] = 0;
  note.failure.text[sizeof note.failure.text - 1] = 0;
}

}  // namespace pycoll::tcp

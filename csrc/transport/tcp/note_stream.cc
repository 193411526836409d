#include "transport/tcp/note_stream.h"

namespace pycoll::tcp {
namespace {

constexpr size_t kMostKept = 1 << 20;  // bytes for a peer that does not read

void append(std::vector<std::byte>& to, const void* from, size_t bytes) {
  const auto* const begin = static_cast<const std::byte*>(from);
  to.insert(to.end(), begin, begin + bytes);
}

}  // namespace

void NoteStream::send(const Word& word, const Note* note) {
  if (!socket_ || out_.size() > kMostKept) return;
  append(out_, &word, sizeof word);
  if (note) append(out_, note, sizeof *note);
  heartbeat_bytes_ = word.kind == Word::Kind::heartbeat ? heartbeat_bytes_ + sizeof word : 0;
  write();
}

// An error is seen by who reads.
void NoteStream::write() {
  while (socket_ && !out_.empty()) {
    const iovec from[] = {{out_.data(), out_.size()}};
    std::optional<size_t> put;
    try {
      put = socket_.write(from);
    } catch (const Socket::Broken&) {
      return;
    }
    if (!put) return;
    out_.erase(out_.begin(), out_.begin() + ptrdiff_t(*put));
  }
}

bool NoteStream::flushed() const {
  return !socket_ || out_.size() + socket_.unanswered() <= heartbeat_bytes_;
}

bool NoteStream::receive() {
  std::byte buffer[16384];
  const iovec to[] = {{buffer, sizeof buffer}};
  for (;;) {
    std::optional<size_t> got;
    try {
      got = socket_.read(to);
    } catch (const Socket::Broken&) {
      return false;
    }
    if (!got) return true;
    if (*got == 0) return false;
    append(in_, buffer, *got);
    if (in_.size() > kMostKept) return true;  // the rest after these
  }
}

void NoteStream::terminate(Note& note) {
  note.status[sizeof note.status - 1] = 0;
  note.failure.host[sizeof note.failure.host - 1] = 0;
  note.failure.operation[sizeof note.failure.operation - 1] = 0;
  note.failure.text[sizeof note.failure.text - 1] = 0;
}

}  // namespace pycoll::tcp

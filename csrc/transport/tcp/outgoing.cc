#include "transport/tcp/outgoing.h"

#include <algorithm>
#include <cstring>
#include <utility>

#include "core/deadline.h"

namespace pycoll::tcp {
namespace {

// Of streams that share messages: bytes of a chunk; seconds for which each is given something to send, or bytes of all
// before their speed is known.
constexpr size_t kLeast = 4 << 10, kMostShared = 32 << 10, kUnknown = 256 << 10;
constexpr double kSoon = 0.02;
constexpr double kSlow = 0.25;     // of the mean speed
constexpr int kLongestPause = 64;  // calls of share()
constexpr double kLook = 0.002;    // seconds between two looks for what takes long
constexpr double kUrgent = 4;  // times the patience after which it comes before what is new: the peer may wait for it

}  // namespace

void Outgoing::send(ConstBytes bytes, bool& done) {
  sending_.push_back({next_++, bytes, &done});
}

void Outgoing::add(Socket socket, const Hello& hello) {
  Stream& stream = *streams_.emplace_back(std::make_unique<Stream>());
  stream.socket = std::move(socket);
  std::memcpy(stream.head.data(), &hello, sizeof hello);
  stream.head_end = sizeof hello;
}

bool Outgoing::greeting() const {
  return std::any_of(streams_.begin(), streams_.end(),
                     [](const auto& stream) { return stream->socket && stream->given == 0; });
}

Progress Outgoing::progress() const {
  Progress all;
  for (const auto& stream : streams_) {
    const Progress one = stream->socket.progress();
    all.arrived += one.arrived;
    all.repeated += one.repeated;
    all.busy = std::max(all.busy, one.busy);
    all.round_trip += one.round_trip / double(streams_.size());
  }
  return all;
}

// Each is given no more than it sends soon: what it is slow to send, another one can. One that is much slower than the
// others gets nothing for a while, which is longer each time: a short message would wait in it.
void Outgoing::share() {
  double all = 0, made = 0;
  for (const auto& stream : streams_) {
    stream->speed = stream->socket.progress().speed;
    all += stream->speed;
    made += stream->speed > 0;
  }
  for (const auto& stream : streams_) {
    const size_t soon = stream->speed > 0 ? size_t(stream->speed * kSoon) : kUnknown / streams_.size();
    stream->chunk = std::clamp(soon, kLeast, kMostShared);
    stream->socket.limit_unsent(std::max(soon, kLeast));
    if (stream->pause > 0) {
      --stream->pause;
    } else if (stream->speed > 0 && stream->speed * made < kSlow * all) {
      stream->pause = stream->next_pause;
      stream->next_pause = std::min(2 * stream->next_pause, kLongestPause);
    } else {
      stream->next_pause = 1;
    }
  }
}

// A chunk a stream and turn, so that streams share a message.
void Outgoing::write() {
  if (keeps_) look();
  for (bool moved = true; moved;) {
    moved = false;
    for (const auto& stream : streams_)
      if (stream->writable && (stream->within || begin_late(*stream, kUrgent) || begin_chunk(*stream) ||
                               begin_late(*stream, 1) || stream->pending()))
        moved |= write(*stream);
  }
}

bool Outgoing::begin_chunk(Stream& stream) {
  if (stream.pause > 0) return false;
  const auto next = std::find_if(sending_.begin(), sending_.end(), [](const Message& message) {
    return !message.begun || message.given < message.bytes.size();
  });
  if (next == sending_.end()) return false;
  // Of a message that is alone each stream has an equal part: after a pause none may send more than some 14 KB at once.
  size_t most = stream.chunk;
  if (keeps_ && sending_.size() == 1) most = std::min(most, std::max(kLeast, next->bytes.size() / streams_.size()));
  const ConstBytes bytes = next->bytes.subspan(next->given, std::min(most, next->bytes.size() - next->given));
  const Frame frame{next->number, uint32_t(bytes.size()), 0, next->given, next->bytes.size()};
  next->begun = true;
  next->given += bytes.size();
  ++next->open;
  if (keeps_)
    begin(stream, frame, std::make_shared<Kept::Copy>(std::vector<std::byte>(bytes.begin(), bytes.end())));
  else
    begin(stream, frame, bytes);
  return true;
}

void Outgoing::begin(Stream& stream, const Frame& frame, ConstBytes bytes) {
  std::memcpy(stream.head.data() + stream.head_end, &frame, sizeof frame);
  stream.head_end += sizeof frame;
  stream.rest = bytes;
  stream.message = frame.message;
  stream.within = true;
}

void Outgoing::begin(Stream& stream, const Frame& frame, std::shared_ptr<Kept::Copy> copy) {
  begin(stream, frame, copy->bytes);
  stream.copy = copy;
  stream.kept.drop(stream.given - stream.socket.unanswered());
  const uint64_t end = stream.given + stream.head_end - stream.head_begin + copy->bytes.size();
  stream.kept.add(frame, std::move(copy), Deadline::now(), end);
}

// Which chunks have arrived, and how long those of each stream may take.
void Outgoing::look() {
  const double now = Deadline::now();
  if (now - looked_ < kLook) return;
  looked_ = now;
  bool stuck = true;
  for (const auto& stream : streams_) {
    if (!stream->socket) continue;
    stream->kept.drop(stream->given - stream->socket.unanswered());
    if (stream->kept.since(now) == now) {
      stuck &= stream->pause > 0;
      continue;
    }
    stream->patience = stream->socket.patience();
    stuck &= stream->pause > 0 || stream->kept.since(now) < now - stream->patience;
  }
  // Where those that are not slow bring nothing, as their line is cut, the slow ones have to.
  for (const auto& stream : streams_)
    if (stuck) stream->pause = 0;
}

// What another stream should have brought long ago, as this one has brought what it was given much later.
bool Outgoing::begin_late(Stream& stream, double times_patience) {
  if (!keeps_ || stream.pause > 0) return false;
  const double since = stream.kept.since(Deadline::now());
  for (const auto& owner : streams_) {
    Kept::Chunk* const late =
        owner.get() == &stream ? nullptr : owner->kept.late(since - times_patience * owner->patience);
    if (!late) continue;
    late->elsewhere = true;
    Frame frame = late->frame;
    frame.again = 1;
    begin(stream, frame, late->copy);
    return true;
  }
  return false;
}

// True if all that was pending is written.
bool Outgoing::write(Stream& stream) {
  const iovec from[] = {{stream.head.data() + stream.head_begin, stream.head_end - stream.head_begin},
                        {const_cast<std::byte*>(stream.rest.data()), stream.rest.size()}};
  std::optional<size_t> put;
  try {
    put = stream.socket.write(from);
  } catch (const Socket::Broken& error) {
    return lose(stream, error.what());
  }
  if (!put) return stream.writable = false;
  const size_t head = std::min(*put, from[0].iov_len);
  stream.given += *put;
  stream.head_begin += head;
  stream.rest = stream.rest.subspan(*put - head);
  if (!stream.rest.empty() || stream.head_begin < stream.head_end) return stream.writable = false;
  stream.head_begin = stream.head_end = 0;
  if (stream.within) finish_chunk(stream);
  return true;
}

// The others do without it, and send what it has not brought; if there are none, nothing can be sent any more. A peer
// may have refused it, because it was late to say who it is. Returns false.
bool Outgoing::lose(Stream& stream, const char* why) {
  stream.socket.close();
  stream.writable = stream.within = false;
  stream.head_begin = stream.head_end = 0;
  if (std::none_of(streams_.begin(), streams_.end(), [](const auto& each) { return bool(each->socket); }))
    broken_ = why;
  return false;
}

void Outgoing::finish_chunk(Stream& stream) {
  stream.within = false;
  if (stream.copy && std::exchange(stream.copy->written, true)) return;  // by another one, before
  Message& message = sending_[stream.message - sending_.front().number];
  --message.open;
  if (message.complete()) *message.done = true;
  while (!sending_.empty() && sending_.front().complete()) sending_.pop_front();
}

}  // namespace pycoll::tcp

#include "transport/tcp/data/incoming.h"

#include <algorithm>
#include <cstring>
#include <utility>

#include "core/background.h"
#include "core/error.h"
#include "kernels/lossless.h"

namespace pycoll::tcp {

void Incoming::add(SharedConnection connection, uint32_t number) {
  streams_.push_back(std::make_unique<Stream>());
  streams_.back()->connection = std::move(connection);
  streams_.back()->number = number;
  called_ = true;
}

void Incoming::add_way_back(SharedConnection connection) {
  streams_.push_back(std::make_unique<Stream>());
  streams_.back()->connection = std::move(connection);
  streams_.back()->number = ~0u;
  streams_.back()->readable = false;
  ordered_ |= !called_;
}

bool Incoming::has(uint32_t number) const {
  return std::any_of(streams_.begin(), streams_.end(), [&](const auto& stream) { return stream->number == number; });
}

bool Incoming::open() const {
  return std::any_of(streams_.begin(), streams_.end(),
                     [](const auto& stream) { return stream->connection && !stream->held_up; });
}

// A sender is done with a chunk once any stream has taken a copy of it, and may then leave within another copy.
bool Incoming::broken() const {
  if (failed_) return true;
  const auto is_missing = [&](const Frame& frame) { return !is_spare(frame); };
  return (has_cut_header_ || std::ranges::any_of(cut_, is_missing)) && (ordered_ || !open());
}

void Incoming::read() {
  for (const auto& stream : streams_) read(*stream);
}

void Incoming::try_read() {
  if (!last_ || !ordered_) return;
  last_->readable = true;
  read(*last_);
}

// Each wakeup of a background thread interrupts the program. Only the rest of a chunk is certain to come: the next one
// may be compressed, or the peer may need this rank's answer first.
void Incoming::read(Stream& stream) {
  while (stream.connection && advance(stream)) {
  }
  const bool was_deferred = std::exchange(stream.is_deferred, false);
  if (!stream.connection) return;
  // The low-water mark never includes later frames, since those may be compressed, or may wait for this rank's answer.
  if (in_background() && !stream.held_up)
    stream.is_deferred = stream.connection->defer_wakeup(stream.within ? stream.rest.size() : 0);
  else if (was_deferred)
    stream.connection->wake_for_any_byte();
}

void Incoming::delay_acknowledgements() {
  if (last_ && last_->connection && ordered_) last_->connection->on_socket(&Socket::delay_acknowledgements);
}

// Takes one step of reading. Returns false if the stream has to wait for the peer, or for a receive to be posted.
bool Incoming::advance(Stream& stream) {
  if (!stream.within) return begin_chunk(stream);
  take_ahead(stream);
  if (!stream.rest.empty()) return receive(stream);
  finish_chunk(stream);
  return true;
}

bool Incoming::begin_chunk(Stream& stream) {
  if (stream.end - stream.begin < sizeof(Frame)) return receive(stream);
  std::memcpy(&stream.frame, stream.ahead.data() + stream.begin, sizeof(Frame));
  const Frame& frame = stream.frame;
  PYCOLL_CHECK_AS(TransportError, frame.bytes <= Frame::kMost, "tcp: got a chunk of ", uint32_t(frame.bytes), " bytes");
  // A chunk may be a duplicate even if the other connections have not been accepted yet.
  const bool spare = !ordered_ && (streams_.size() > 1 || frame.again) && is_spare(frame);
  const bool early = is_early(frame);
  stream.held_up = early && !may_hide_wanted(frame);
  if (stream.held_up) return false;
  stream.begin += sizeof(Frame);
  stream.within = true;
  last_ = &stream;
  if (spare) {
    make_spare(stream, frame.payload());
  } else if (early || frame.compressed) {
    if (!early) landing(frame);
    stream.early = true;
    stream.aside.resize(frame.payload());
    stream.rest = stream.aside;
  } else {
    stream.rest = landing(frame);
  }
  return true;
}

// Behind an early chunk there may be one of another tag, or one that another stream has failed to bring.
bool Incoming::may_hide_wanted(const Frame& frame) const {
  const bool may_repeat = !ordered_ && streams_.size() > 1;
  return std::ranges::any_of(wanted_,
                             [&](const PostedReceive& wanted) { return may_repeat || wanted.tag != frame.tag; });
}

// Returns the index of the chunk's message in `wanted_`, or wanted_.size().
size_t Incoming::place_of(const Frame& frame) const {
  const auto is_it = [&](const PostedReceive& wanted) {
    return wanted.number == frame.message && wanted.tag == frame.tag;
  };
  return size_t(std::ranges::find_if(wanted_, is_it) - wanted_.begin());
}

// Returns the destination of a chunk whose receive is posted. Raises TransportError if it fits nowhere.
Bytes Incoming::landing(const Frame& frame) const {
  const size_t place = place_of(frame);
  PYCOLL_CHECK_AS(TransportError, place < wanted_.size(), "tcp: message ", frame.message, " came again");
  const PostedReceive& wanted = wanted_[place];
  PYCOLL_CHECK_AS(TransportError, frame.total == wanted.to.size(), "tcp: got a message of ", uint64_t(frame.total),
                  " bytes, wanted ", wanted.to.size());
  PYCOLL_CHECK_AS(TransportError, frame.bytes <= wanted.missing && frame.at <= wanted.to.size() - frame.bytes,
                  "tcp: bytes ", frame.at, " to ", frame.at + frame.bytes, " are not in a message of ",
                  uint64_t(frame.total));
  return wanted.to.subspan(frame.at, frame.bytes);
}

// Whether a chunk has come already, by another stream.
bool Incoming::is_spare(const Frame& frame) const {
  if (is_early(frame)) return false;
  const size_t place = place_of(frame);
  return place == wanted_.size() || std::ranges::find(wanted_[place].chunks, frame.at) != wanted_[place].chunks.end();
}

void Incoming::make_spare(Stream& stream, size_t left) {
  nowhere_.resize(Frame::kMost);
  stream.rest = {nowhere_.data(), left};
  stream.spare = true;
  stream.early = false;
}

void Incoming::take_ahead(Stream& stream) {
  const size_t count = std::min(stream.rest.size(), stream.end - stream.begin);
  if (!count) return;
  std::memcpy(stream.rest.data(), stream.ahead.data() + stream.begin, count);
  stream.begin += count;
  stream.rest = stream.rest.subspan(count);
}

// Reads the rest of the chunk into its destination, and what follows it into the read-ahead buffer.
bool Incoming::receive(Stream& stream) {
  if (!stream.readable) return false;
  std::memmove(stream.ahead.data(), stream.ahead.data() + stream.begin, stream.end - stream.begin);
  stream.end -= stream.begin;
  stream.begin = 0;
  const iovec to[] = {{stream.rest.data(), stream.rest.size()},
                      {stream.ahead.data() + stream.end, stream.ahead.size() - stream.end}};
  std::optional<size_t> got;
  try {
    got = stream.connection->read(to);
  } catch (const Socket::SocketError&) {
    failed_ = true;
    got = 0;
  }
  if (!got) return stream.readable = stream.ending = false;
  if (*got == 0) {  // the end
    if (stream.within && !stream.frame.again) cut_.push_back(stream.frame);
    if (!stream.within && stream.end > 0 && (ordered_ || streams_.size() == 1)) has_cut_header_ = true;
    stream.connection.reset();
    return false;
  }
  const size_t direct = std::min(*got, stream.rest.size());
  stream.rest = stream.rest.subspan(direct);
  stream.end += *got - direct;
  // A short read means that the socket is empty. The end of the stream has its own event.
  stream.readable = stream.ending || *got == to[0].iov_len + to[1].iov_len;
  return true;
}

void Incoming::finish_chunk(Stream& stream) {
  stream.within = false;
  if (std::exchange(stream.spare, false)) return;
  if (std::exchange(stream.early, false)) {
    early_.push_back({stream.frame, std::exchange(stream.aside, {})});
    return take_early();
  }
  land(stream.frame);
}

// Accounts for a chunk that has reached its destination. Chunks that overlap pass landing() while they are under way
// side by side, and none of them may go on writing into a message that is done.
void Incoming::land(const Frame& frame) {
  const auto place = wanted_.begin() + ptrdiff_t(place_of(frame));
  PostedReceive& wanted = *place;
  PYCOLL_CHECK_AS(TransportError, frame.bytes <= wanted.missing, "tcp: chunks of message ", frame.message, " overlap");
  const bool last = frame.bytes == wanted.missing;
  for (const auto& other : streams_)
    if (other->within && !other->spare && other->frame.message == frame.message && other->frame.tag == frame.tag &&
        (last || other->frame.at == frame.at))
      make_spare(*other, other->rest.size());
  wanted.missing -= frame.bytes;
  if (wanted.missing && !ordered_) wanted.chunks.push_back(frame.at);
  if (wanted.missing) return;
  *wanted.done = true;
  place == wanted_.begin() ? wanted_.pop_front() : void(wanted_.erase(place));
}

void Incoming::want(Bytes to, bool& done, uint32_t tag) {
  wanted_.push_back({tag, next_[tag]++, to, to.size(), &done, {}});
  take_early();
}

void Incoming::take_early() {
  std::erase_if(early_, [&](const UnexpectedChunk& early) {
    const Frame& frame = early.frame;
    if (is_early(frame)) return false;
    if (is_spare(frame)) return true;
    const Bytes to = landing(frame);
    if (!frame.compressed) std::ranges::copy(early.bytes, to.begin());
    PYCOLL_CHECK_AS(TransportError, !frame.compressed || kernels::lossless::decompress(early.bytes, to),
                    "tcp: wanted bytes ", frame.at, " to ", frame.at + frame.bytes, " of message ", frame.message,
                    ", got a damaged compressed block");
    land(frame);
    return true;
  });
}

}  // namespace pycoll::tcp

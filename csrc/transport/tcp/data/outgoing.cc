#include "transport/tcp/data/outgoing.h"

#include <algorithm>
#include <bitset>
#include <utility>

#include "core/deadline.h"
#include "kernels/lossless.h"

namespace pycoll::tcp {
namespace {

// Sizes for streams that share messages: the smallest and largest chunk, and the unsent bytes of all streams before
// their speed is known. After that, each gets kSoon seconds' worth.
constexpr size_t kLeast = 4 << 10, kMostShared = 32 << 10, kUnknown = 256 << 10;
constexpr double kSoon = 0.02;
constexpr double kSlow = 0.25;                 // A stream below this share of the mean speed is paused.
constexpr int kLongestPause = 64;              // calls of share()
constexpr double kCheckInterval = 0.002;       // seconds between two checks for late chunks
constexpr double kProbe = 0.2;                 // seconds for which BBR probes the round trip
constexpr double kUrgent = 4;                  // A chunk late by this many timeouts is resent before new ones.
constexpr size_t kShort = 4 << 10;             // bytes that are not worth a stream's turn
constexpr size_t kAtOnce = 1 << 20;            // bytes of a batch
constexpr size_t kUnsentCompressed = 1 << 20;  // They last for a time slice on a link of 1 Gbit/s.
constexpr size_t kAligned = 512;               // Chunks end between elements, so that they compress well.
static_assert(kTags <= 16, "a tag must fit a frame");
static_assert(kernels::lossless::kBlock <= 1 << 16, "a compressed block is shorter, and its size must fit a frame");

}  // namespace

void Outgoing::send(ConstBytes bytes, bool& done, Coding coding, uint32_t tag) {
  sending_.push_back({tag, next_[tag]++, bytes, &done, coding});
}

void Outgoing::reclaim(ConstBytes bytes) {
  for (const auto& stream : streams_)
    if (stream->connection) stream->connection->reclaim(bytes);
}

void Outgoing::reclaim_all() {
  for (const auto& stream : streams_)
    if (stream->connection) stream->connection->reclaim_all();
}

void Outgoing::add(SharedConnection connection) {
  streams_.emplace_back(std::make_unique<Stream>())->connection = std::move(connection);
}

bool Outgoing::move_to(const SharedConnection& connection) {
  if (broken_) return false;
  if (streams_.empty()) streams_.push_back(std::make_unique<Stream>());
  Stream& stream = *streams_.front();
  if (stream.chunks || stream.arrived() < stream.given) return false;
  stream.connection = connection;
  stream.writable = true;
  spread(spread_);
  return true;
}

void Outgoing::ready(size_t place) {
  if (place < streams_.size()) streams_[place]->writable = bool(streams_[place]->connection);
}

void Outgoing::discard() {
  for (const auto& stream : streams_)
    if (stream->connection) stream->connection->discard();
}

// The kernel buffers little for each stream, so that a slow one misses its turns.
void Outgoing::spread(size_t streams) {
  spread_ = std::min(streams, streams_.size());
  turn_ = 0;
  const size_t single_stream_limit = compresses_ && limits_compressed_ ? kUnsentCompressed : 0;
  for (const auto& stream : streams_) {
    stream->chunk = spread_ > 1 ? Flows::kChunk : Frame::kMost;
    if (stream->connection) stream->connection->limit_unsent(spread_ > 1 ? 4 * Flows::kChunk : single_stream_limit);
  }
}

Backlog Outgoing::backlog() const {
  Backlog all;
  for (const auto& stream : streams_) {
    const uint64_t arrived = stream->arrived();
    all.arrived += arrived;
    all.waiting += stream->given - arrived;
    if (stream->connection) all.stalled += stream->connection->on_socket(&Socket::stalled);
  }
  return all;
}

bool Outgoing::follows_losses() const {
  return std::ranges::any_of(streams_, [](const auto& stream) {
    return stream->connection && stream->connection->on_socket(&Socket::follows_losses);
  });
}

Progress Outgoing::progress() const {
  Progress all;
  for (const auto& stream : streams_) {
    const Progress one = stream->progress();
    all.arrived += one.arrived;
    all.repeated += one.repeated;
    all.busy = std::max(all.busy, one.busy);
    all.round_trip += one.round_trip / double(streams_.size());
  }
  return all;
}

// Each stream gets only what it can send soon, so that others can take the rest. A much slower one is paused, for
// longer each time, since a short message would be delayed in it.
void Outgoing::share() {
  double all = 0, connected = 0;
  for (const auto& stream : streams_) {
    stream->speed = stream->progress().speed;
    all += stream->speed;
    connected += stream->speed > 0;
  }
  for (const auto& stream : streams_) {
    const size_t budget = stream->speed > 0 ? size_t(stream->speed * kSoon) : kUnknown / streams_.size();
    stream->chunk = std::clamp(budget, kLeast, kMostShared);
    if (stream->connection) stream->connection->limit_unsent(std::max(budget, kLeast));
    if (stream->pause > 0) {
      --stream->pause;
    } else if (stream->speed > 0 && stream->speed * connected < kSlow * all) {
      stream->pause = stream->next_pause;
      stream->next_pause = std::min(2 * stream->next_pause, kLongestPause);
    } else {
      stream->next_pause = 1;
    }
  }
}

// Each stream gets one chunk per turn, so that the streams share a message.
void Outgoing::write() {
  if (!keeps_) return write_in_turns();
  update();
  for (bool moved = true; moved;) {
    moved = false;
    for (const auto& stream : streams_)
      if (stream->writable &&
          (stream->chunks || begin_late(*stream, kUrgent) || begin_chunk(*stream) || begin_late(*stream, 1)))
        moved |= write(*stream);
  }
}

// Writes round-robin until no stream accepts more. Short messages take the first one, which the peer polls.
void Outgoing::write_in_turns() {
  for (const auto& stream : streams_)
    if (stream->writable && stream->chunks) write(*stream);
  if (streams_.empty() || sending_.empty()) return;
  if (sending_.back().bytes.size() < kShort) turn_ = 0;
  for (size_t passed = 0; passed < spread_; turn_ = (turn_ + 1) % spread_) {
    Stream& stream = *streams_[turn_];
    if (!stream.writable) {
      ++passed;
      continue;
    }
    if (!begin_batch(stream)) return;
    write(stream);
    passed = 0;
  }
}

// Chunks that leave in one call of the system fill their packets, and a header shares one with what follows it.
bool Outgoing::begin_batch(Stream& stream) {
  const size_t enough = spread_ > 1 ? kShort : kAtOnce;
  for (size_t bytes = 0; bytes < enough && stream.chunks < kBatch && stream.compressed.empty() && begin_chunk(stream);)
    bytes += stream.batch[stream.chunks - 1].bytes.size();
  return stream.chunks;
}

// In the order of their posting, a call's second round would queue behind the first rounds of all later calls.
// Each tag keeps its order. Short messages delay nobody, and let later calls agree meanwhile.
Outgoing::Message* Outgoing::next_message() {
  Message* next = nullptr;
  uint32_t first_place = kTags;
  std::bitset<kTags> seen;
  for (Message& message : sending_) {
    if ((message.begun && message.given == message.bytes.size()) || seen[message.tag]) continue;
    if (!oldest_tag_ || message.bytes.size() < kShort) return &message;
    seen[message.tag] = true;
    if (const uint32_t place = (message.tag - *oldest_tag_) % kTags; place < first_place)
      next = &message, first_place = place;
  }
  return next;
}

bool Outgoing::begin_chunk(Stream& stream) {
  Message* const next = stream.takes_chunks() ? next_message() : nullptr;
  if (!next) return false;
  // A lone message is split equally among the streams, since after a pause each may send only about 14 KB at once.
  size_t most = stream.chunk;
  if (keeps_ && sending_.size() == 1) most = std::min(most, std::max(kLeast, next->bytes.size() / streams_.size()));
  most -= most % kAligned;
  ConstBytes bytes = next->bytes.subspan(next->given, std::min(most, next->bytes.size() - next->given)), compressed;
  if (window_ && next->bytes.size() >= kShort && !window_->admit(*this, bytes.size(), Deadline::now())) return false;
  if (const auto [compressor, padded] = next->coding; compressor && should_compress(next->coding, bytes.size())) {
    bytes = bytes.first(std::min(bytes.size(), kernels::lossless::kBlock));
    compressed = padded ? compressor->compress_padded(bytes, *padded) : compressor->compress(bytes);
  }
  const Frame frame{next->number, uint32_t(bytes.size()), next->tag,        0,
                    next->given,  next->bytes.size(),     compressed.size()};
  next->begun = true;
  next->given += bytes.size();
  ++next->open;
  if (frame.compressed) bytes = compressed;
  if (keeps_) {
    begin(stream, frame, std::make_shared<UnackedChunks::Copy>(std::vector<std::byte>(bytes.begin(), bytes.end())));
    return true;
  }
  if (frame.compressed) bytes = stream.compressed = std::vector(bytes.begin(), bytes.end());
  stream.batch[stream.chunks++] = {frame, bytes};
  return true;
}

bool Outgoing::should_compress(Coding coding, size_t bytes) {
  const bool before = compresses_;
  compresses_ = coding.padded ? coding.compressor->pads() : coding.compressor->should_compress(bytes, link_rate());
  if (compresses_ != before && !keeps_ && spread_ == 1) spread(1);  // This sets the limit of unsent bytes.
  return compresses_;
}

double Outgoing::link_rate() {
  uint64_t sent = 0;
  for (const auto& stream : streams_) sent += stream->given;
  if (const double now = Deadline::now(); link_rate_.is_due(sent, now, compresses_)) {
    // One stream stands for all that are in use, since there may be dozens.
    const size_t used = keeps_ ? streams_.size() : spread_;
    const Progress one = streams_[sampled_++ % used]->progress();
    link_rate_.add(one.delivery_rate * double(used), sent, one.arrived * used, now);
  }
  return link_rate_.get();
}

void Outgoing::begin(Stream& stream, const Frame& frame, std::shared_ptr<UnackedChunks::Copy> copy) {
  if (round_trip_ == 0) note_round_trip(stream);
  stream.batch[stream.chunks++] = {frame, copy->bytes};
  stream.copy = copy;
  stream.kept.drop(stream.arrived());
  const uint64_t end = stream.given + sizeof frame + copy->bytes.size();
  stream.kept.add(frame, std::move(copy), Deadline::now(), end);
}

// Drops the chunks that have arrived, and updates each stream's timeout.
void Outgoing::update() {
  const double now = Deadline::now();
  if (now - checked_at_ < kCheckInterval) return;
  checked_at_ = now;
  bool stuck = true;
  for (const auto& stream : streams_) {
    if (!stream->connection) continue;
    const uint64_t arrived = stream->arrived();
    note_arrivals(*stream, arrived);
    stream->kept.drop(arrived);
    if (stream->kept.since(now) == now) {
      stuck &= stream->pause > 0;
      continue;
    }
    stream->patience = std::max(stream->connection->on_socket(&Socket::patience), window_ ? window_->delay(now) : 0);
    stuck &= stream->pause > 0 || stream->kept.since(now) < now - stream->patience;
  }
  // If the fast streams deliver nothing, as when their link is down, the slow ones resume.
  for (const auto& stream : streams_)
    if (stuck) stream->pause = 0;
  look_for_probes(now);
}

// A collective would wait for a stream that probes the round trip, so the others take over what it has not sent yet.
// An idle one ends its probe only when it sends again.
void Outgoing::look_for_probes(double now) {
  for (const auto& stream : streams_) {
    const bool is_idle = stream->kept.is_empty();
    if (!is_idle) stream->loaded = now;
    const bool may_probe = stream->connection && (!is_idle || (stream->held_from && now - stream->loaded < kProbe));
    const auto in_flight = may_probe ? stream->connection->on_socket(&Socket::in_flight_while_probing) : std::nullopt;
    stream->held_from = in_flight ? std::optional(stream->metered + *in_flight) : std::nullopt;
  }
  if (std::ranges::none_of(streams_, [](const auto& stream) { return stream->takes_chunks(); }))
    for (const auto& stream : streams_) stream->held_from.reset();
}

void Outgoing::note_round_trip(Stream& stream) {
  const double seconds = stream.connection->on_socket(&Socket::round_trip);
  if (seconds > 0 && (round_trip_ == 0 || seconds < round_trip_)) round_trip_ = seconds;
  if (round_trip_ > 0 && round_trip_ < nearest_) meter_ = nullptr;
}

void Outgoing::note_arrivals(Stream& stream, uint64_t arrived) {
  if (arrived <= stream.metered) return;
  const uint64_t bytes = arrived - std::exchange(stream.metered, arrived);
  note_round_trip(stream);
  if (meter_) meter_->arrive(bytes, stream.progress().round_trip - round_trip_, Deadline::now());
}

// Resends a chunk that is overdue on another stream, given that this stream has delivered much later ones.
bool Outgoing::begin_late(Stream& stream, double times_patience) {
  if (!keeps_ || !stream.takes_chunks()) return false;
  const double since = stream.kept.since(Deadline::now());
  for (const auto& owner : streams_) {
    if (owner.get() == &stream) continue;
    UnackedChunks::Chunk* late = owner->kept.late(since - times_patience * owner->patience);
    if (!late && owner->held_from) late = owner->kept.behind(*owner->held_from);
    if (!late) continue;
    late->elsewhere = true;
    Frame frame = late->frame;
    frame.again = 1;
    begin(stream, frame, late->copy);
    return true;
  }
  return false;
}

// Writes the stream's batch, and returns true if all of it was written.
bool Outgoing::write(Stream& stream) {
  std::array<iovec, 2 * kBatch> from;
  size_t parts = 0, skip = stream.written;
  const auto add = [&](const void* data, size_t bytes) {
    if (skip < bytes) from[parts++] = {static_cast<std::byte*>(const_cast<void*>(data)) + skip, bytes - skip};
    skip -= std::min(skip, bytes);
  };
  for (const Chunk& chunk : std::span(stream.batch).first(stream.chunks)) {
    add(&chunk.frame, sizeof(Frame));
    add(chunk.bytes.data(), chunk.bytes.size());
  }
  const bool is_lent = lends_ && !stream.copy && stream.compressed.empty();
  const auto memory = is_lent ? Connection::Memory::lent : Connection::Memory::transient;
  std::optional<size_t> accepted;
  const double began = meter_ ? Deadline::now() : 0;
  try {
    accepted = stream.connection->write(std::span(from).first(parts), memory);
  } catch (const Socket::SocketError& error) {
    return lose(error.what());
  }
  if (!accepted) return stream.writable = false;
  if (meter_) meter_->give(*accepted, round_trip_, began);
  stream.given += *accepted;
  stream.written += *accepted;
  size_t whole = 0;
  for (; whole < stream.chunks && stream.written >= sizeof(Frame) + stream.batch[whole].bytes.size(); ++whole) {
    stream.written -= sizeof(Frame) + stream.batch[whole].bytes.size();
    finish_chunk(stream, stream.batch[whole].frame);
  }
  std::shift_left(stream.batch.begin(), stream.batch.begin() + stream.chunks, ptrdiff_t(whole));
  stream.chunks -= whole;
  if (!stream.chunks) stream.compressed = std::vector<std::byte>();  // An idle peer holds no memory.
  return stream.writable = !stream.chunks;
}

// Closes all streams and returns false, since a connection ends only when the peer accepts nothing more.
bool Outgoing::lose(const char* why) {
  reclaim_all();
  for (const auto& each : streams_) {
    each->connection.reset();
    each->writable = false;
    each->chunks = each->written = 0;
  }
  broken_ = why;
  return false;
}

void Outgoing::finish_chunk(Stream& stream, const Frame& frame) {
  if (stream.copy && std::exchange(stream.copy->written, true)) return;  // Another stream wrote it first.
  Message& message = *std::ranges::find_if(
      sending_, [&](const Message& each) { return each.number == frame.message && each.tag == frame.tag; });
  --message.open;
  if (message.complete()) *message.done = true;
  while (!sending_.empty() && sending_.front().complete()) sending_.pop_front();
}

}  // namespace pycoll::tcp

#include "transport/tcp/link/connection.h"

#include <array>
#include <cerrno>
#include <utility>
#include <vector>

#include "transport/tcp/socket/arrivals.h"

namespace pycoll::tcp {
namespace {

constexpr size_t kLeastLowWaterMark = 4 << 10;  // Fewer bytes come in three packets at most.

}  // namespace

// ---- For its user

std::optional<size_t> Connection::write(std::span<const iovec> from, Memory memory) {
  const std::lock_guard lock(mutex_);
  if (state_ == State::ended || orphaned_ || incoming_total_) throw Socket::SocketError{failed_ ? ECONNRESET : EPIPE};
  try {
    if (is_writable()) {
      const std::optional<size_t> accepted = socket_.write(from);
      if (accepted) keep(from, *accepted, memory);
      return accepted;
    }
  } catch (const Socket::SocketError& broken) {
    note_break(broken.error);
  }
  if (wanted_) std::exchange(wanted_, {})();
  return {};
}

// With slack every byte is copied sooner or later, and that is cheapest while it is still cached.
void Connection::keep(std::span<const iovec> from, size_t bytes, Memory memory) {
  const auto is_lent = [&](const iovec& part) {
    return memory == Memory::lent && !slack_ && part.iov_len >= kLeastLent;
  };
  const uint64_t begin = written_;
  written_ += bytes;
  if (written_ - asked_ >= kLeastLent && std::ranges::none_of(from, is_lent)) acknowledge();
  size_t skip = sent_.end() - begin;
  for (const iovec& part : from) {
    const ConstBytes taken(static_cast<const std::byte*>(part.iov_base), std::min(part.iov_len, bytes));
    bytes -= taken.size();
    if (is_lent(part))
      sent_.borrow(taken);
    else if (skip < taken.size())
      sent_.append(taken.subspan(skip));
    skip -= std::min(skip, taken.size());
  }
}

// What the other's system has acknowledged can be read there even after a reset.
void Connection::acknowledge() {
  asked_ = written_;
  acknowledged_ = std::max(acknowledged_, written_ - std::min<uint64_t>(written_, socket_.unanswered()));
  sent_.drop_before(acknowledged_ - std::min<uint64_t>(acknowledged_, slack_));
}

void Connection::reclaim(ConstBytes memory) {
  const std::lock_guard lock(mutex_);
  if (const uint64_t end = sent_.end_of_loans(memory)) end_loans(end);
}

void Connection::reclaim_all() {
  const std::lock_guard lock(mutex_);
  if (sent_.has_loans()) end_loans(sent_.end());
}

void Connection::end_loans(uint64_t before) {
  if (is_writable()) acknowledge();
  sent_.copy_before(before);
}

// The memory may be gone already.
void Connection::forget_loans() {
  if (sent_.has_loans()) sent_.drop_before(sent_.end());
}

std::optional<size_t> Connection::read(std::span<const iovec> to) {
  const std::lock_guard lock(mutex_);
  if (drained_.size()) return read_drained(to);
  if (state_ == State::ended && failed_) throw Socket::SocketError{ECONNRESET};
  if (state_ == State::ended) return 0;
  if (state_ == State::down || state_ == State::greeting) return {};
  try {
    const std::optional<size_t> got = socket_.read(to);
    received_ += got.value_or(0);
    if (got != 0u) return got;
    note_break(0);
  } catch (const Socket::SocketError& broken) {
    note_break(broken.error);
  }
  return {};
}

size_t Connection::read_drained(std::span<const iovec> to) {
  size_t got = 0;
  for (const iovec& part : to)
    for (size_t at = 0; at < part.iov_len && drained_.size();) {
      const ConstBytes piece = drained_.from(drained_.begin());
      const size_t count = std::min(piece.size(), part.iov_len - at);
      std::memcpy(static_cast<std::byte*>(part.iov_base) + at, piece.data(), count);
      drained_.drop_before(drained_.begin() + count);
      at += count;
      got += count;
    }
  drained_.shrink();
  if (!drained_.size()) wake();  // A short read does not mean here that the socket has nothing.
  return got;
}

// A mark above the bytes that are due would never be reached. The link's thread needs every byte of a stream that ends.
bool Connection::defer_wakeup(size_t due) {
  const std::lock_guard lock(mutex_);
  if (state_ != State::open || drained_.size() || incoming_total_ || orphaned_)
    due = 0;
  else if (socket_.tls())
    due = socket_.tls()->incoming().bytes_before(due);
  if (due >= kLeastLowWaterMark && due > highest_mark_)
    due = std::min(due, highest_mark_ = socket_.highest_low_water_mark());
  set_low_water_mark(due >= kLeastLowWaterMark ? due : 1);
  return low_water_mark_ > 1;
}

void Connection::wake_for_any_byte() {
  const std::lock_guard lock(mutex_);
  set_low_water_mark(1);
}

void Connection::set_low_water_mark(size_t bytes) {
  if (std::exchange(low_water_mark_, bytes) != bytes) socket_.set_low_water_mark(bytes);
}

void Connection::watch(std::shared_ptr<AcceptQueue> visits, uint32_t events, uint64_t name) {
  const std::lock_guard lock(mutex_);
  visits_ = std::move(visits);
  events_ = events | EPOLLET;
  name_ = name;
  PYCOLL_CHECK_AS(TransportError, !socket_ || visits_->epoll().set(socket_.fd(), events_, name_),
                  "tcp: a connection cannot be watched: ", std::strerror(errno));
  if (state_ == State::ended || drained_.size() || (socket_.tls() && socket_.tls()->has_buffered())) wake();
}

uint64_t Connection::carried() {
  const std::lock_guard lock(mutex_);
  return written_ + received_;
}

size_t Connection::unanswered() {
  const std::lock_guard lock(mutex_);
  if (state_ == State::ended || discards_) return 0;
  if (is_writable() && acknowledged_ < written_) acknowledge();
  return sent_.end() - acknowledged_;
}

void Connection::make_far() {
  const std::lock_guard lock(mutex_);
  far_ = true;
  tune();
}

void Connection::limit_unsent(size_t bytes) {
  const std::lock_guard lock(mutex_);
  unsent_limit_ = bytes;
  socket_.limit_unsent(bytes);
}

void Connection::discard() {
  const std::lock_guard lock(mutex_);
  discards_ = true;
  forget_loans();
}

void Connection::release() {
  const std::lock_guard lock(mutex_);
  if (visits_ && socket_) visits_->epoll().drop(socket_.fd());
  visits_.reset();
  drained_ = {};
  set_low_water_mark(1);
  forget_loans();
  released_ = true;
}

// ---- For the link's thread

Connection::State Connection::state() const {
  const std::lock_guard lock(mutex_);
  return suspended_ && state_ != State::ended ? State::down : state_;
}

Connection::Break Connection::last_break() const {
  const std::lock_guard lock(mutex_);
  return last_break_;
}

bool Connection::has_failed() const {
  const std::lock_guard lock(mutex_);
  return failed_;
}

std::optional<uint64_t> Connection::total() const {
  const std::lock_guard lock(mutex_);
  if (!released_) return {};
  return discards_ ? 0 : sent_.end();
}

void Connection::suspend() {
  const std::lock_guard lock(mutex_);
  suspended_ = true;
}

void Connection::reset_if_suspended() {
  const std::lock_guard lock(mutex_);
  if (suspended_) sever();
}

// A user that has found the connection not ready is woken, and writes again.
void Connection::park(std::function<void()> wanted) {
  const std::lock_guard lock(mutex_);
  parked_ = true;
  wanted_ = std::move(wanted);
  last_break_ = Break::none;
  wake();
}

void Connection::give_up_socket() {
  const std::lock_guard lock(mutex_);
  suspended_ = true;
  socket_.end_writing();
}

void Connection::excuse_unanswered() {
  const std::lock_guard lock(mutex_);
  excused_ = sent_.end();
}

bool Connection::is_wanted() const {
  const std::lock_guard lock(mutex_);
  if (state_ == State::ended || discards_ || (state_ != State::down && !suspended_)) return false;
  return !wanted_ || sent_.end() > std::max(acknowledged_, excused_);
}

// The padding fills a packet, so a path that drops large packets shows before it carries any data.
void Connection::attach(Socket socket) {
  const std::lock_guard lock(mutex_);
  sever();
  if (state_ == State::ended) return;
  socket_ = std::move(socket);
  state_ = State::greeting;
  suspended_ = parked_ = false;
  wanted_ = {};
  preamble_read_ = 0;
  tune();
  std::vector<std::byte> padding(socket_.is_local() ? 0 : socket_.segment_bytes());
  Preamble own{received_, padding.size()};
  const iovec from[] = {{&own, sizeof own}, {padding.data(), padding.size()}};
  try {
    if (socket_.write(from) != sizeof own + padding.size()) note_break(ENOBUFS);
  } catch (const Socket::SocketError& broken) {
    note_break(broken.error);
  }
  if (visits_ && !visits_->epoll().set(socket_.fd(), events_, name_)) note_break(ENOSPC);
}

uint32_t Connection::advance(bool ending) {
  const std::lock_guard lock(mutex_);
  if (state_ == State::greeting && read_preamble()) resume();
  if (state_ == State::replaying) replay();
  const bool carries = state_ == State::replaying || state_ == State::open;
  if (carries && (incoming_total_ || orphaned_)) drain();
  if (socket_ && (break_ != Break::none || (ending && socket_.has_ended()))) sever();
  if ((incoming_total_ && received_ >= *incoming_total_) || (released_ && discards_)) end();
  if (state_ == State::down && orphaned_) end();
  return EPOLLRDHUP | (state_ == State::greeting || incoming_total_ || orphaned_ ? uint32_t(EPOLLIN) : 0) |
         (state_ == State::replaying ? uint32_t(EPOLLOUT) : 0);
}

void Connection::report_to(PeerSamples& samples) {
  const std::lock_guard lock(mutex_);
  samples_ = &samples;
}

Connection::Sample Connection::update(double now) {
  const std::lock_guard lock(mutex_);
  const bool has_received = std::exchange(received_at_look_, received_) != received_;
  if (low_water_mark_ > 1) wake();  // What has come over a very slow link is to count as progress.
  if (has_received || !orphaned_ || moved_ == 0) moved_ = now;
  if (now - moved_ > liveness::timers::kLastBytes) end();
  const bool idle = std::exchange(looked_, written_) == written_;
  if (is_writable() && acknowledged_ < written_) acknowledge();
  if (idle) sent_.shrink();
  report_arrivals(now);
  auto [retransmits, probes] = acknowledged_ < sent_.end() ? socket_.unanswered_attempts() : std::pair(0, 0);
  if (retransmits == 0 && probes == 0)
    unanswered_since_ = liveness::kNever;
  else if (may_be_queued(now))
    retransmits = std::min(retransmits, 1), probes = 0;
  return {retransmits, probes, std::exchange(acknowledged_at_look_, acknowledged_) != acknowledged_ || has_received};
}

// A socket counts once it has advanced the stream, or else greetings that recur would pass for progress. The stream's
// own offsets serve on kernels that count nothing.
void Connection::report_arrivals(double now) {
  if (!samples_ || (state_ != State::open && state_ != State::replaying) || received_ + acknowledged_ == resumed_at_)
    return;
  const Arrivals arrivals = arrivals_of(socket_);
  const auto time_of = [now](uint64_t& before, uint64_t offset, Arrivals::Direction direction) {
    const uint64_t count = offset + direction.count;
    return std::exchange(before, count) == count ? 0 : now - direction.age;
  };
  const LastTransferTimes moved{time_of(arrived_out_, acknowledged_, arrivals.sent),
                                time_of(arrived_in_, received_, arrivals.received)};
  if (moved.sent > 0) samples_->delayed_until = std::max(samples_->delayed_until, moved.sent + arrivals.delay);
  if (!visits_ || moved.last() <= 0) return;
  samples_->moved = std::max(samples_->moved, moved.last());
  samples_->is_blind = slack_ > 0;
  if (visits_->on_progress) visits_->on_progress(name_, moved);
}

// When a queue fills at once, the kernel retransmits what is still in it. A new socket would have to pass it too.
bool Connection::may_be_queued(double now) {
  unanswered_since_ = std::min(unanswered_since_, now);
  if (samples_) queued_until_ = std::max(queued_until_, unanswered_since_ + samples_->delayed_until - now);
  return now + liveness::timers::kSample < queued_until_;
}

void Connection::finish(uint64_t total) {
  const std::lock_guard lock(mutex_);
  incoming_total_ = released_ ? 0 : total;
}

void Connection::orphan() {
  const std::lock_guard lock(mutex_);
  orphaned_ = true;
}

void Connection::fail() {
  const std::lock_guard lock(mutex_);
  failed_ = true;
  end();
}

// The first error counts, since the system tells it once. EPIPE answers a write after the other end has closed.
void Connection::note_break(int error) {
  if (break_ != Break::none) return;
  const bool closed = error == 0 || error == EPIPE, reset = error == ECONNRESET;
  break_ = closed ? Break::closed : reset ? Break::reset : Break::other;
}

// Reads the preamble and nothing beyond it. Returns true once it is complete.
bool Connection::read_preamble() {
  std::array<std::byte, 2048> padding;
  try {
    for (;;) {
      const bool in_head = preamble_read_ < sizeof preamble_;
      const uint64_t left = sizeof preamble_ + (in_head ? 0 : preamble_.padding) - preamble_read_;
      if (left == 0) return true;
      const iovec to[] = {{in_head ? reinterpret_cast<std::byte*>(&preamble_) + preamble_read_ : padding.data(),
                           std::min<size_t>(left, padding.size())}};
      const std::optional<size_t> got = socket_.read(to);
      if (got == 0u) note_break(0);
      if (!got || *got == 0) return false;
      preamble_read_ += *got;
    }
  } catch (const Socket::SocketError& broken) {
    note_break(broken.error);
    return false;
  }
}

void Connection::resume() {
  state_ = State::replaying;
  last_break_ = Break::none;
  written_ = acknowledged_ = asked_ = preamble_.received;
  resumed_at_ = received_ + acknowledged_;
  failed_ = written_ < sent_.begin() || written_ > sent_.end();
  if (failed_) return end();
  sent_.copy_before(sent_.end());
  wake();
}

void Connection::replay() {
  try {
    while (written_ < sent_.end()) {
      const ConstBytes piece = sent_.from(written_);
      const iovec from[] = {{const_cast<std::byte*>(piece.data()), piece.size()}};
      const std::optional<size_t> accepted = socket_.write(from);
      if (!accepted) return;
      written_ += *accepted;
    }
  } catch (const Socket::SocketError& broken) {
    return note_break(broken.error);
  }
  state_ = State::open;
  wake();
}

void Connection::drain() {
  std::array<std::byte, 16384> buffer;
  const iovec to[] = {{buffer.data(), buffer.size()}};
  const uint64_t before = received_;
  set_low_water_mark(1);
  try {
    std::optional<size_t> got;
    while ((got = socket_.read(to)) && *got) {
      received_ += *got;
      if (!released_) drained_.append({buffer.data(), *got});
    }
    if (got) note_break(0);
  } catch (const Socket::SocketError& broken) {
    note_break(broken.error);
  }
  if (received_ > before) wake();
}

// Drains the socket and then resets it, since an orderly close would look like this process's end.
void Connection::sever() {
  if (!socket_) return;
  if (state_ != State::greeting || read_preamble()) {
    if (state_ != State::ended) drain();
    last_break_ = parked_ ? Break::none : break_;
  }
  if (parked_ && !suspended_ && state_ == State::open) acknowledge();
  if (visits_) visits_->epoll().drop(socket_.fd());
  socket_.reset();
  low_water_mark_ = 1, highest_mark_ = 0;
  break_ = Break::none;
  if (state_ != State::ended) state_ = State::down;
}

void Connection::end() {
  if (std::exchange(state_, State::ended) == State::ended) return;
  sever();
  sent_.drop_before(sent_.end());
  sent_.shrink();
  wake();
}

void Connection::tune() {
  if (!socket_) return;
  if (far_)
    socket_.make_far();
  else if (socket_.is_local())
    socket_.make_local();
  if (unsent_limit_) socket_.limit_unsent(unsent_limit_);
}

void Connection::wake() {
  if (visits_) visits_->wake(name_);
}

}  // namespace pycoll::tcp

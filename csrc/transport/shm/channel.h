// A ring of bytes from one rank to another, in memory that they share. See docs/internals/wire.md.
#pragma once
#include <algorithm>
#include <atomic>
#include <bit>
#include <cstring>
#include <optional>
#include <utility>

#include "core/bytes.h"
#include "core/copy.h"
#include "transport/shm/control_block.h"

namespace pycoll::shm {

// One rank's end of a channel: it only writes, or only reads.
class Channel {
 public:
  struct Head {
    uint64_t bytes;
    uint64_t address;  // the address in the sender's memory if the message is offered, else 0
    uint64_t tag;
  };

  // Returns the size of a channel with a ring of `ring` bytes. Each counter has two lines, since processors fetch
  // pairs.
  static constexpr size_t bytes_of(size_t ring) { return kCounters + ring; }

  // Opens the channel at `at`, which is zeroed and aligned to two cache lines. The ring has `ring` bytes, a power of
  // two, and starts `counters` bytes later.
  Channel(std::byte* at, size_t ring, size_t counters = kCounters)
      : filled_(reinterpret_cast<std::atomic<uint64_t>*>(at)),
        restarted_(filled_ + 1),
        withdrawn_(filled_ + 2),
        moved_(filled_ + 3),
        stalled_(filled_ + 4),
        resolved_(filled_ + 5),
        emptied_(reinterpret_cast<std::atomic<uint64_t>*>(at + 2 * kLine)),
        taken_(emptied_ + 1),
        ring_(at + counters),
        bytes_(ring) {}

  // Returns a second channel between the same ranks, whose counters fill the spare lines of this one. `ring` lies
  // behind them.
  Channel with_ring(Bytes ring) const {
    std::byte* const at = counters() + kLine;
    return {at, ring.size(), size_t(ring.data() - at)};
  }
  // Claims an offer: the receiver to answer it, or the sender to take it back. Returns true for whoever is first.
  bool resolve_offer() { return resolved_->exchange(place_) != place_; }

  // ---- The sender's side

  // Whether `bytes` fit. The receiver's counter is read only when necessary, since each read takes its cache line.
  bool has_room(size_t bytes = 1) {
    if (place_ + bytes > seen_ + bytes_) seen_ = std::max(seen_, emptied_->load(std::memory_order_acquire));
    return place_ + bytes <= seen_ + bytes_;
  }
  // Begins a message; false if there is no room yet.
  bool write_length(uint64_t bytes, uint32_t tag = 0) {
    if (size_t(here() - ring_) >= kRestart && emptied_->load(std::memory_order_acquire) == place_) restart();
    if (!has_room()) return false;
    const uint64_t word = bytes | uint64_t(tag) << kTagShift;
    std::memcpy(here(), &word, sizeof word);
    place_ += offset_of(bytes);
    return true;
  }
  // Begins a message that the receiver may read where it lies. Nothing more is written until taken() has an answer.
  bool write_offer(ConstBytes message, uint32_t tag = 0) {
    if (!write_length(kOffer)) return false;
    const Head head{message.size(), reinterpret_cast<uint64_t>(message.data()), tag};
    std::memcpy(ring_ + ((place_ - kLine) & (bytes_ - 1)) + sizeof kOffer, &head, sizeof head);
    return true;
  }
  // Whether the receiver has read the message that was offered. If it has not, the message follows in the ring.
  std::optional<bool> taken() const {
    if (emptied_->load(std::memory_order_acquire) != place_) return {};
    return taken_->load(std::memory_order_relaxed) != 0;
  }
  // Revokes an offer, whose memory may change from now on. The channel is not used again.
  void withdraw() { withdrawn_->store(1); }
  // Writes the next piece of the message and returns its length. The receiver sees nothing before publish().
  size_t write(ConstBytes rest, Stores stores) {
    if (!has_room()) return 0;
    const size_t bytes = piece_of(rest.size(), seen_ + bytes_);
    copy_into(here(), rest.data(), bytes, stores);
    place_ += bytes;
    return bytes;
  }
  size_t ring_bytes() const { return bytes_; }
  // Whether the receiver has read all that was written.
  bool is_empty() const {
    return emptied_->load(std::memory_order_acquire) == place_ || restarted_->load(std::memory_order_relaxed) == place_;
  }
  // Moves an empty channel to another ring, which lies behind its counters in the same segment. The receiver learns of
  // it with the next bytes.
  void move_to(Bytes ring) {
    ring_ = ring.data();
    bytes_ = ring.size();
    moved_->store(uint64_t(ring_ - counters()) | uint64_t(std::countr_zero(bytes_)), std::memory_order_relaxed);
    restart();
  }
  // Publishes whether the sender waits for the receiver. Returns true if that has changed.
  bool show_stalled(bool stalled) {
    if (stalled_->load(std::memory_order_relaxed) == stalled) return false;
    stalled_->store(stalled, std::memory_order_relaxed);
    std::atomic_thread_fence(std::memory_order_seq_cst);
    return true;
  }
  // Makes the written bytes visible to the receiver. Returns false if there are none.
  bool publish() {
    if (std::exchange(published_, place_) == place_) return false;
    filled_->store(place_, std::memory_order_release);
    return true;
  }

  // ---- The receiver's side

  bool has_bytes() {
    if (place_ < seen_) return true;
    seen_ = filled_->load(std::memory_order_acquire);
    place_ = std::max(place_, restarted_->load(std::memory_order_relaxed));
    // The sender cannot move again while there are bytes to read.
    if (const uint64_t moved = moved_->load(std::memory_order_relaxed)) {
      ring_ = counters() + moved / kLine * kLine;
      bytes_ = size_t(1) << moved % kLine;
    }
    // Prefetching fetches a header and its payload in parallel instead of one after the other.
    for (uint64_t at = place_; at < std::min(seen_, place_ + kFetched * kLine); at += kLine)
      __builtin_prefetch(ring_ + (at & (bytes_ - 1)));
    return place_ < seen_;
  }
  std::optional<Head> read_head() {
    if (!has_bytes()) return {};
    uint64_t word;
    std::memcpy(&word, here(), sizeof word);
    Head head{word & ((uint64_t(1) << kTagShift) - 1), 0, word >> kTagShift};
    const size_t offset = offset_of(head.bytes);
    if (word == kOffer) std::memcpy(&head, here() + sizeof kOffer, sizeof head);
    place_ += offset;
    return head;
  }
  // Whether the sender has revoked its offer. Check it after reading an offered message, which is then invalid.
  bool withdrawn() const { return withdrawn_->fetch_add(0) != 0; }
  void answer(bool taken) {
    taken_->store(taken, std::memory_order_relaxed);
    give_back();
  }
  size_t read(Bytes rest, Stores stores) {
    if (!has_bytes()) return 0;
    const size_t bytes = piece_of(rest.size(), seen_);
    copy_into(rest.data(), here(), bytes, stores);
    place_ += bytes;
    return bytes;
  }
  void give_back() { emptied_->store(place_, std::memory_order_release); }
  // Whether the sender waits for room. After give_back(), either this is true or the sender will see the room.
  bool is_stalled() const {
    std::atomic_thread_fence(std::memory_order_seq_cst);
    return stalled_->load(std::memory_order_relaxed);
  }

  // Ends a message, on either side, so that the next one begins on a new cache line.
  void end_message() { place_ = (place_ + kLine - 1) / kLine * kLine; }

 private:
  static constexpr size_t kCounters = 4096;
  static constexpr size_t kPiece = 32 << 10;  // the receiver copies one while the sender copies the next
  static constexpr size_t kRestart = 16 << 10;
  static constexpr size_t kFetched = 8;           // lines
  static constexpr uint64_t kOffer = UINT64_MAX;  // in place of a length
  static constexpr int kTagShift = 56;            // The highest byte of a length is its tag.

  // Returns the payload's offset from its length word. A short message shares a cache line with it.
  static size_t offset_of(uint64_t bytes) { return bytes <= kLine - sizeof bytes ? sizeof bytes : kLine; }
  std::byte* counters() const { return reinterpret_cast<std::byte*>(filled_); }
  std::byte* here() const { return ring_ + (place_ & (bytes_ - 1)); }
  size_t piece_of(size_t rest, uint64_t end) const {
    return std::min({rest, kPiece, size_t(end - place_), size_t(ring_ + bytes_ - here())});
  }
  // Restarts an empty ring at its beginning, so that short messages touch few pages.
  void restart() {
    place_ = published_ = seen_ = (place_ | (bytes_ - 1)) + 1;
    restarted_->store(place_, std::memory_order_relaxed);
  }

  // `filled_`, `restarted_` and `emptied_` count bytes since the start, always whole lines.
  std::atomic<uint64_t>*filled_, *restarted_, *withdrawn_, *moved_, *stalled_, *resolved_, *emptied_, *taken_;
  std::byte* ring_;
  size_t bytes_;
  uint64_t place_ = 0, seen_ = 0;  // this end's count of bytes, and the other's
  uint64_t published_ = 0;
};

}  // namespace pycoll::shm

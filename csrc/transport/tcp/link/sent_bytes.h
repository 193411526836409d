// The sent bytes that a connection may have to replay. Long parts stay in their sender's memory until it wants that
// back. By then most of them have arrived, and are never copied. Offsets count from the stream's beginning.
// Acknowledgements of pycoll's own, in place of the kernel's, would cost a copy of every byte. Short messages are
// copied whole, and so is all traffic on high-latency links or through a shared port.
#pragma once
#include <deque>
#include <functional>

#include "transport/tcp/link/replay_buffer.h"

namespace pycoll::tcp {

class SentBytes {
 public:
  uint64_t begin() const { return copied_.begin(); }
  uint64_t end() const { return copied_.end() + uncopied_; }
  bool has_loans() const { return !parts_.empty(); }

  void append(ConstBytes bytes) {
    if (parts_.empty()) return copied_.append(bytes);
    between_.append(bytes);
    add({nullptr, bytes.size()});
  }
  // Appends bytes without copying them. The memory must stay as it is until the bytes are dropped or copied.
  void borrow(ConstBytes bytes) { add({bytes.data(), bytes.size()}); }
  // Drops the bytes before the offset. If that is past the end, the stream continues there.
  void drop_before(uint64_t offset) {
    take_before(offset, [](ConstBytes) {});
    copied_.drop_before(offset);
    copy_before(0);
  }

  // Returns the offset at which the last bytes borrowed from this memory end, or 0 if there are none.
  uint64_t end_of_loans(ConstBytes memory) const {
    const std::less<const std::byte*> less;
    uint64_t at = end();
    for (auto part = parts_.rbegin(); part != parts_.rend(); at -= part++->bytes)
      if (part->lent && !less(part->lent, memory.data()) && less(part->lent, memory.data() + memory.size())) return at;
    return 0;
  }
  // Copies the borrowed bytes before the offset, which releases their memory.
  void copy_before(uint64_t offset) {
    const auto copy = [this](ConstBytes piece) { copied_.append(piece); };
    take_before(offset, copy);
    while (!parts_.empty() && !parts_.front().lent) take_before(copied_.end() + parts_.front().bytes, copy);
  }
  // Returns the contiguous bytes that start at an offset between begin() and end(). None may be borrowed.
  ConstBytes from(uint64_t offset) const { return copied_.from(offset); }
  // Frees the memory if nothing is kept.
  void shrink() {
    copied_.shrink();
    between_.shrink();
  }

 private:
  struct Part {
    const std::byte* lent;  // null: it is in between_
    size_t bytes;
  };

  void add(Part part) {
    if (part.bytes) parts_.push_back(part);
    uncopied_ += part.bytes;
  }
  template <class Use>
  void take_before(uint64_t offset, Use use) {
    for (uint64_t at = copied_.end(); at < offset && !parts_.empty();) {
      Part& part = parts_.front();
      const ConstBytes next = part.lent ? ConstBytes(part.lent, part.bytes) : between_.from(between_.begin());
      const size_t count = std::min<uint64_t>({next.size(), part.bytes, offset - at});
      use(next.first(count));
      if (part.lent)
        part.lent += count;
      else
        between_.drop_before(between_.begin() + count);
      at += count;
      uncopied_ -= count;
      if ((part.bytes -= count) == 0) parts_.pop_front();
    }
  }

  // The stream is copied_ and then parts_, of which the first is a loan.
  ReplayBuffer copied_, between_;
  std::deque<Part> parts_;
  uint64_t uncopied_ = 0;  // bytes of parts_
};

}  // namespace pycoll::tcp

// A bitset of ranks, compact enough that a thousand ranks' reports on each other fit into one message.
#pragma once
#include <bit>
#include <compare>
#include <cstddef>
#include <cstdint>
#include <vector>

namespace pycoll::elastic {

// A bitset of ranks. Sets that are combined or compared must have the same size.
class RankBits {
 public:
  RankBits() = default;
  // Creates an empty set with room for ranks 0 to size - 1.
  explicit RankBits(int size) : words_(size_t(size + 63) / 64) {}

  bool contains(int rank) const { return (words_[size_t(rank) / 64] >> (rank % 64)) & 1; }
  void insert(int rank) { words_[size_t(rank) / 64] |= uint64_t(1) << (rank % 64); }
  void set_word(size_t place, uint64_t word) { words_[place] = word; }
  bool empty() const { return !intersects(*this); }
  const std::vector<uint64_t>& words() const { return words_; }

  // Calls visit(rank) in ascending order.
  template <class Visit>
  void each(Visit visit) const {
    for (size_t i = 0; i < words_.size(); ++i)
      for (uint64_t word = words_[i]; word; word &= word - 1) visit(int(64 * i) + std::countr_zero(word));
  }

  RankBits& operator|=(const RankBits& other) {
    for (size_t i = 0; i < words_.size(); ++i) words_[i] |= other.words_[i];
    return *this;
  }
  RankBits& operator&=(const RankBits& other) {
    for (size_t i = 0; i < words_.size(); ++i) words_[i] &= other.words_[i];
    return *this;
  }
  RankBits without(const RankBits& other) const {
    RankBits rest = *this;
    for (size_t i = 0; i < words_.size(); ++i) rest.words_[i] &= ~other.words_[i];
    return rest;
  }
  bool intersects(const RankBits& other) const {
    for (size_t i = 0; i < words_.size(); ++i)
      if (words_[i] & other.words_[i]) return true;
    return false;
  }
  int count_within(const RankBits& other) const {
    int count = 0;
    for (size_t i = 0; i < words_.size(); ++i) count += std::popcount(words_[i] & other.words_[i]);
    return count;
  }
  bool equals_within(const RankBits& other, const RankBits& range) const {
    for (size_t i = 0; i < words_.size(); ++i)
      if ((words_[i] ^ other.words_[i]) & range.words_[i]) return false;
    return true;
  }
  // Whether the lowest rank that is in only one of the two is in this one.
  bool has_lower_ranks(const RankBits& other) const {
    for (size_t i = 0; i < words_.size(); ++i)
      if (const uint64_t differ = words_[i] ^ other.words_[i]) return (words_[i] >> std::countr_zero(differ)) & 1;
    return false;
  }
  auto operator<=>(const RankBits&) const = default;

 private:
  std::vector<uint64_t> words_;
};

}  // namespace pycoll::elastic

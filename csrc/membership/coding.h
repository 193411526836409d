// The little-endian wire format of the survivors' messages. See docs/internals/wire.md.
#pragma once
#include <bit>
#include <cstring>
#include <string>

#include "core/error.h"
#include "membership/consensus.h"

namespace pycoll::elastic {

std::string encode(const Message& message);
// Parses a message. Raises TransportError unless it is valid among ranks 0 to size - 1.
Message decode(const std::string& bytes, int size);

class Writer {
 public:
  void put(uint32_t number) { bytes_.append(reinterpret_cast<const char*>(&number), sizeof number); }
  void put(const Ballot& ballot) { put(ballot.round), put(uint32_t(ballot.rank)); }
  void put(const Ranks& ranks) {
    put(uint32_t(ranks.size()));
    for (const int rank : ranks) put(uint32_t(rank));
  }
  void put(const RankBits& ranks) {
    for (const uint64_t word : ranks.words()) put(uint32_t(word)), put(uint32_t(word >> 32));
  }
  void put(const std::string& bytes) { put(uint32_t(bytes.size())), bytes_ += bytes; }
  std::string take() { return std::move(bytes_); }

 private:
  std::string bytes_;
};

class Reader {
 public:
  Reader(const std::string& bytes, int size) : bytes_(bytes), size_(size) {}
  uint32_t number() {
    uint32_t number;
    want(bytes_.size() - at_ >= sizeof number);
    std::memcpy(&number, bytes_.data() + at_, sizeof number);
    at_ += sizeof number;
    return number;
  }
  int rank() { return int(below(uint32_t(size_))); }
  Ballot ballot() {
    const uint32_t round = number();
    const int rank = int(number());
    want(rank >= -1 && rank < size_);
    return {round, rank};
  }
  Ranks ranks() {
    Ranks all;
    for (uint32_t left = number(); left > 0; --left) all.insert(rank());
    return all;
  }
  RankBits bits() {
    RankBits all(size_);
    for (size_t i = 0; i < all.words().size(); ++i) {
      const uint64_t low = number(), word = low | uint64_t(number()) << 32;
      want(64 * int(i) + int(std::bit_width(word)) <= size_);
      all.set_word(i, word);
    }
    return all;
  }
  uint32_t below(uint32_t limit) {
    const uint32_t value = number();
    want(value < limit);
    return value;
  }
  std::pair<int, Report> report() {
    const int owner = rank();
    const uint32_t version = number();
    const bool overdue = below(2);
    RankBits silent = bits();
    want(!silent.contains(owner));
    return {owner, {version, std::move(silent), overdue}};
  }
  std::string text() {
    const size_t bytes = number();
    want(bytes <= bytes_.size() - at_);
    return bytes_.substr(std::exchange(at_, at_ + bytes), bytes);
  }
  void end() const { want(at_ == bytes_.size()); }

 private:
  void want(bool right) const {
    PYCOLL_CHECK_AS(TransportError, right, "membership: ", bytes_.size(), " bytes came that are no message of ", size_,
                    " ranks");
  }

  const std::string& bytes_;
  const int size_;
  size_t at_ = 0;
};

}  // namespace pycoll::elastic

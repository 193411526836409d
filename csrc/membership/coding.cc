#include "membership/coding.h"

#include <cstring>

#include "core/error.h"

namespace pycoll::elastic {
namespace {

class Writer {
 public:
  void put(uint32_t number) { bytes_.append(reinterpret_cast<const char*>(&number), sizeof number); }
  void put(const Ballot& ballot) { put(ballot.round), put(uint32_t(ballot.rank)); }
  void put(const Ranks& ranks) {
    put(uint32_t(ranks.size()));
    for (const int rank : ranks) put(uint32_t(rank));
  }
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
  int rank() {
    const uint32_t rank = number();
    want(rank < uint32_t(size_));
    return int(rank);
  }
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

}  // namespace

std::string encode(const Message& message) {
  Writer writer;
  writer.put(uint32_t(message.kind));
  writer.put(message.ballot), writer.put(message.accepted);
  writer.put(message.members), writer.put(message.losses.dead);
  writer.put(uint32_t(message.losses.silent.size()));
  for (const auto& [lower, higher] : message.losses.silent) writer.put(uint32_t(lower)), writer.put(uint32_t(higher));
  return writer.take();
}

Message decode(const std::string& bytes, int size) {
  Reader reader(bytes, size);
  Message message{};
  message.kind = Message::Kind(reader.number());
  message.ballot = reader.ballot(), message.accepted = reader.ballot();
  message.members = reader.ranks(), message.losses.dead = reader.ranks();
  for (uint32_t left = reader.number(); left > 0; --left) {
    const int one = reader.rank(), other = reader.rank();
    message.losses.add_silence(one, other);
  }
  reader.end();
  return message;
}

}  // namespace pycoll::elastic

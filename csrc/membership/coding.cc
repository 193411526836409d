#include "membership/coding.h"

#include <bit>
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
  void put(const RankBits& ranks) {
    for (const uint64_t word : ranks.words()) put(uint32_t(word)), put(uint32_t(word >> 32));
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
    for (int first = 0; first < 64 * int(all.words().size()); first += 32)
      for (uint32_t word = number(); word; word &= word - 1) {
        const int rank = first + std::countr_zero(word);
        want(rank < size_);
        all.insert(rank);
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
  writer.put(uint32_t(message.losses.reports.size()));
  for (const auto& [rank, report] : message.losses.reports) {
    writer.put(uint32_t(rank)), writer.put(report.version), writer.put(uint32_t(report.overdue));
    writer.put(report.silent);
  }
  return writer.take();
}

Message decode(const std::string& bytes, int size) {
  Reader reader(bytes, size);
  Message message{};
  message.kind = Message::Kind(reader.below(uint32_t(Message::Kind::decided) + 1));
  message.ballot = reader.ballot(), message.accepted = reader.ballot();
  message.members = reader.ranks(), message.losses.dead = reader.ranks();
  for (uint32_t left = reader.number(); left > 0; --left) message.losses.reports.insert(reader.report());
  reader.end();
  return message;
}

}  // namespace pycoll::elastic

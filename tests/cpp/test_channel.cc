// The ring that carries messages through shared memory, with both ends in one thread; and the copies that fill it.
#include "check.h"
#include "transport/shm/channel.h"
#include "transport/shm/segment.h"

using namespace pycoll;
using shm::Channel;

namespace {

constexpr size_t kRing = 64 << 10;

std::vector<std::byte> message(size_t number, size_t bytes) {
  std::vector<std::byte> all(bytes);
  for (size_t i = 0; i < bytes; ++i) all[i] = std::byte(1 + (number + i * 7 + i / 256) % 255);
  return all;
}

// Each step moves one piece, if it can; true once the message is through.
struct Sender {
  Channel channel;
  std::optional<size_t> done = {};
  bool step(const std::vector<std::byte>& all) {
    if (!done && !channel.write_length(all.size())) return false;
    done = done.value_or(0) + channel.write(ConstBytes(all).subspan(done.value_or(0)), Stores::streaming);
    const bool through = *done == all.size();
    if (through) channel.end_message(), done.reset();
    channel.publish();
    return through;
  }
};
struct Receiver {
  Channel channel;
  std::vector<std::byte> all = {};
  std::optional<size_t> done = {};
  bool step() {
    if (!done) {
      const auto head = channel.read_head();
      if (!head) return false;
      all.assign(head->bytes, std::byte{0});
      done = 0;
    }
    if (!all.empty()) *done += channel.read(Bytes(all).subspan(*done), Stores::ordinary);
    const bool through = *done == all.size();
    if (through) channel.end_message(), done.reset();
    channel.give_back();
    return through;
  }
};

struct Both {
  std::shared_ptr<Segment> memory = Segment::local(Channel::bytes_of(kRing));
  Sender sender{{memory->data(), kRing}};
  Receiver receiver{{memory->data(), kRing}};
};

}  // namespace

TEST("messages of any length arrive whole and in order, whichever end is ahead") {
  constexpr size_t kLengths[] = {0, 1, 32, 56, 57, 64, 1000, 4097, 20000, kRing - 64, kRing, 3 * kRing + 5};
  std::mt19937 random(1);
  for (const unsigned eagerness : {20u, 50u, 80u}) {
    std::vector<std::vector<std::byte>> all;
    for (size_t i = 0; i < 300; ++i) all.push_back(message(i, kLengths[random() % std::size(kLengths)]));
    Both both;
    for (size_t sent = 0, received = 0, steps = 0; received < all.size(); ++steps) {
      CHECK(steps < 100000, "stuck at message ", received);
      if (random() % 100 < eagerness) {
        if (sent < all.size()) sent += both.sender.step(all[sent]);
      } else if (both.receiver.step()) {
        CHECK(both.receiver.all == all[received], "message ", received);
        ++received;
      }
    }
  }
}

TEST("an empty ring takes its whole length without the receiver, wherever the last message ended") {
  for (const size_t before : {0, 100, 20000, 60000}) {
    Both both;
    for (bool sent = false; !sent;) sent = both.sender.step(message(0, before));
    while (!both.receiver.step()) {
    }
    size_t taken = 0;
    while (both.sender.step(message(taken, 8))) ++taken;
    CHECK(taken == kRing / shm::kLine, taken, " behind ", before, " bytes");
  }
}

TEST("short messages that are taken at once stay in the first pages") {
  Both both;
  for (size_t i = 0; i < 1000; ++i) CHECK(both.sender.step(message(i, 500)) && both.receiver.step());
  const std::byte* const end = both.memory->data() + Channel::bytes_of(kRing);
  CHECK(std::all_of(end - kRing / 2, end, [](std::byte each) { return each == std::byte{0}; }));
}

TEST("a copy changes its bytes and no others, wherever they lie") {
  const std::vector<std::byte> from = message(0, 10000);
  for (const Stores stores : {Stores::ordinary, Stores::streaming})
    for (const size_t bytes : {0, 1, 2047, 2048, 2049, 4097, 9000})
      for (size_t at = 0; at < 130; ++at) {
        std::vector<std::byte> got(from.size()), wanted(from.size());
        copy_into(got.data() + at, from.data() + 3 * at, bytes, stores);
        std::copy_n(from.data() + 3 * at, bytes, wanted.data() + at);
        CHECK(got == wanted, bytes, " bytes at ", at);
      }
}

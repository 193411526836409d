// A background thread is woken once the rest of a chunk has come, and never later.
#include <poll.h>

#include <cstring>
#include <random>
#include <thread>

#include "check.h"
#include "core/background.h"
#include "kernels/lossless.h"
#include "tcp_job.h"

using namespace pycoll;
using tcp_job::eventually;

namespace {

using Memory = std::vector<std::byte>;

// The test sends frames by hand, and reads only when the socket would wake a thread.
struct Receiver {
  Receiver() {
    std::tie(sender, connection) = tcp_job::connections();
    incoming.expect_order(true);
    incoming.add(connection, 0);
  }
  // Returns once the receiver's system has them.
  void send(ConstBytes bytes) {
    CHECK(eventually([&] {
      const iovec from[] = {{const_cast<std::byte*>(bytes.data()), bytes.size()}};
      if (!bytes.empty()) bytes = bytes.subspan(sender->write(from).value_or(0));
      connection->on_socket(&tcp::Socket::acknowledge);
      return bytes.empty() && sender->unanswered() == 0;
    }));
  }
  bool would_wake() {
    pollfd entry{connection->on_socket(&tcp::Socket::fd), POLLIN, 0};
    return poll(&entry, 1, 0) == 1;
  }
  // Returns whether it was woken.
  bool receive(ConstBytes bytes) {
    send(bytes);
    if (!would_wake()) return false;
    incoming.ready(0, false);
    incoming.read();
    return true;
  }
  void reconnect() {
    sender->suspend(), connection->suspend();
    auto [caller, called] = tcp_job::sockets();
    sender->attach(std::move(caller)), connection->attach(std::move(called));
    CHECK(eventually([&] {
      sender->advance(false), connection->advance(false);
      return sender->state() == tcp::Connection::State::open && connection->state() == sender->state();
    }));
    incoming.ready(0, false);
    incoming.read();
  }

  tcp::SharedConnection sender, connection;
  tcp::Incoming incoming;
};

// Its bytes have four random bits each, so that they can be compressed.
Memory message_of(size_t bytes) {
  std::minstd_rand random{unsigned(bytes)};
  Memory message(bytes);
  for (std::byte& each : message) each = std::byte(random() >> 8 & 15);
  return message;
}

Memory framed(uint32_t number, const Memory& message, bool compresses = false) {
  Memory payload(compresses ? kernels::lossless::bound(message.size()) : 0);
  if (compresses) payload.resize(kernels::lossless::compress(message, payload.data()));
  CHECK(payload.empty() != compresses);
  const tcp::Frame frame{number, uint32_t(message.size()), 0, 0, 0, message.size(), payload.size()};
  Memory all(sizeof frame + frame.payload());
  std::memcpy(all.data(), &frame, sizeof frame);
  std::ranges::copy(compresses ? payload : message, all.begin() + sizeof frame);
  return all;
}

void in_the_background(const std::function<void()>& body) {
  std::exception_ptr error;
  std::thread([&] {
    enter_background();
    try {
      body();
    } catch (...) {
      error = std::current_exception();
    }
  }).join();
  if (error) std::rethrow_exception(error);
}

constexpr size_t kPacket = 1448;

// Sends the bytes packet by packet, and returns how many of those woke the receiver.
size_t trickle(Receiver& receiver, ConstBytes bytes) {
  size_t wakeups = 0;
  for (size_t at = 0; at < bytes.size(); at += kPacket)
    wakeups += receiver.receive(bytes.subspan(at, std::min(kPacket, bytes.size() - at)));
  return wakeups;
}

}  // namespace

TEST("the last byte of a message wakes its receiver, whatever its length, also if it is compressed") {
  in_the_background([] {
    Receiver receiver;
    uint32_t number = 0;
    for (const size_t bytes : {20'000, 1, 5'519, 5'520, 5'521, 65'536, 8, 0, 100'001, 300})
      for (const bool compresses : {false, true}) {
        if (compresses && (bytes < 1000 || bytes > kernels::lossless::kBlock)) continue;
        const Memory message = message_of(bytes);
        Memory got(bytes);
        bool done = false;
        receiver.incoming.want(got, done);
        const size_t wakeups = trickle(receiver, framed(number++, message, compresses));
        CHECK(done && got == message, bytes, " bytes");
        // One is for the frame, and one for each quarter of the default receive buffer. The last 4 KiB take three.
        CHECK(wakeups <= 4 + bytes / (16 << 10), wakeups, " wakeups for ", bytes, " bytes");
      }
  });
}

TEST("a thread that the program waits in is woken by any byte, also after one in the background") {
  Receiver receiver;
  const Memory message = message_of(20'000), wire = framed(0, message);
  Memory got(message.size());
  bool done = false;
  receiver.incoming.want(got, done);
  in_the_background([&] { CHECK(trickle(receiver, std::span(wire).first(3 * kPacket)) == 1); });
  receiver.incoming.try_read();
  CHECK(trickle(receiver, std::span(wire).subspan(3 * kPacket, 4 * kPacket)) == 4);
}

TEST("a message arrives over a new socket, although the old one held a part below its mark") {
  in_the_background([] {
    for (const size_t held : {size_t(0), 5 * kPacket, 20'000 - kPacket - 10}) {
      Receiver receiver;
      const Memory message = message_of(20'000), wire = framed(0, message);
      Memory got(message.size());
      bool done = false;
      receiver.incoming.want(got, done);
      CHECK(trickle(receiver, std::span(wire).first(kPacket + held)) == 1);
      receiver.reconnect();
      CHECK(trickle(receiver, std::span(wire).subspan(kPacket + held)) == 1 && done && got == message, held);
    }
  });
}

TEST("the end of a stream within a chunk wakes its receiver") {
  in_the_background([] {
    Receiver receiver;
    Memory got(20'000);
    bool done = false;
    receiver.incoming.want(got, done);
    const Memory wire = framed(0, message_of(got.size()));
    CHECK(trickle(receiver, std::span(wire).first(2 * kPacket)) == 1 && !receiver.would_wake());
    receiver.sender->on_socket(&tcp::Socket::end_writing);
    CHECK(eventually([&] { return receiver.would_wake(); }));
  });
}

TEST("over TLS, no more bytes are awaited than the records of a chunk have left") {
  constexpr size_t kOverhead = 17;  // A record has its type and a tag.
  Memory stream;
  std::vector<std::pair<size_t, size_t>> ends;  // of each record, in the stream and in its plaintext
  for (size_t plain = 0; const size_t length : {16'384, 1, 239, 16'384, 4'000}) {
    const size_t all = length + kOverhead;
    for (const size_t byte : {size_t(23), size_t(3), size_t(3), all >> 8, all & 255}) stream.push_back(std::byte(byte));
    stream.resize(stream.size() + all, std::byte{0xff});
    ends.emplace_back(stream.size(), plain += length);
  }
  for (const size_t step : {size_t(1), size_t(7), kPacket, size_t(17'000)}) {
    tcp::IncomingRecords records;
    for (size_t at = 0; at < stream.size(); at += step) {
      const auto record = std::ranges::upper_bound(ends, at, {}, &std::pair<size_t, size_t>::first);
      const auto [begin, decrypted] = record == ends.begin() ? std::pair<size_t, size_t>() : record[-1];
      CHECK(records.bytes_before(0) == (at - begin < 5 ? 0 : record->first - at), at);
      const size_t awaited = records.bytes_before(ends.back().second - decrypted), left = stream.size() - at;
      CHECK(awaited <= left && awaited + ends.size() * (5 + kOverhead) >= left, at);
      records.follow(std::span(stream).subspan(at, std::min(step, left)));
    }
  }
}

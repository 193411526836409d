// Mutated bytes on the connections of TCP, in any order of arrival: messages come, or are refused, or stay away, and
// nothing is written outside a message that is under way.
#include <netinet/in.h>
#include <sys/socket.h>
#include <unistd.h>

#include <deque>

#include "fuzz.h"
#include "kernels/lossless.h"
#include "transport/tcp/data/incoming.h"
#include "transport/tcp/link/note_stream.h"

using namespace pycoll;
using namespace pycoll::tcp;
using fuzz::Data, fuzz::Random;

namespace {

// The sending end of a connection. It is a pair of local sockets: a long run would use up the ports of TCP.
class Sender {
 public:
  Sender() = default;
  Sender(const Sender&) = delete;
  ~Sender() { end(); }

  SharedConnection connect() {
    int pair[2];
    CHECK(socketpair(AF_UNIX, SOCK_STREAM, 0, pair) == 0);
    fd_ = pair[1];
    const Preamble preamble{};
    CHECK(::send(fd_, &preamble, sizeof preamble, 0) == sizeof preamble);
    connection_->attach(Socket::adopt(pair[0]));
    connection_->orphan();
    connection_->advance(false);
    return connection_;
  }
  void append(const void* from, size_t count) {
    const auto* const begin = static_cast<const std::byte*>(from);
    data.insert(data.end(), begin, begin + count);
  }
  // The next piece, and the end of the stream behind the last one.
  void send(Random& random) {
    const size_t count = std::min(data.size() - sent_, 1 + random.below(random.one_in(2) ? 40 : 6000));
    if (!count) return end(), void(connection_->advance(true));
    CHECK(::send(fd_, &data[sent_], count, MSG_DONTWAIT | MSG_NOSIGNAL) == ssize_t(count));
    sent_ += count;
  }
  bool ended() const { return fd_ < 0; }

  Data data;

 private:
  void end() {
    if (!ended()) close(std::exchange(fd_, -1));
  }

  const SharedConnection connection_ = std::make_shared<Connection>();
  int fd_ = -1;
  size_t sent_ = 0;
};

struct Message {
  Data sent, room;
  bool done = false, taken = false, right = false;
};

void mutate(Random& random, Frame& frame) {
  switch (random.below(8)) {
    case 0: frame.message = uint32_t(random.instead_of(frame.message)); break;
    case 1: frame.bytes = uint32_t(random.instead_of(frame.bytes)) & 0x7ffffff; break;
    case 2: frame.again = !frame.again; break;
    case 3: frame.total = random.instead_of(frame.total); break;
    case 4: frame.compressed = random.instead_of(frame.compressed); break;
    case 5: frame.tag = uint32_t(random.below(kTags)) & 15; break;
    default: frame.at = random.instead_of(frame.at);
  }
}

// Cuts messages into chunks and deals them out; some are sent again. garbled: some frames are mutated.
void deal(Random& random, const std::deque<Message>& messages, std::deque<Sender>& senders, bool garbled) {
  for (uint32_t number = 0; number < messages.size(); ++number) {
    const Data& message = messages[number].sent;
    const size_t most = 1 + message.size() / (1 + random.below(4));
    for (size_t at = 0; at == 0 || at < message.size(); at += most) {
      const size_t bytes = std::min(most, message.size() - at);
      Data coded(kernels::lossless::bound(bytes));
      coded.resize(random.one_in(4) ? 0
                                    : kernels::lossless::compress(std::span(message).subspan(at, bytes), coded.data()));
      for (size_t copy = 0, copies = 1 + random.one_in(3); copy < copies; ++copy) {
        Frame frame{number, uint32_t(bytes) & 0x7ffffff, 0, copy > 0, at, message.size(), coded.size()};
        if (garbled && random.one_in(6)) mutate(random, frame);
        Sender& sender = senders[random.below(senders.size())];
        sender.append(&frame, sizeof frame);
        sender.append(coded.empty() ? message.data() + at : coded.data(), coded.empty() ? bytes : coded.size());
      }
    }
  }
}

}  // namespace

TEST("mutated frames bring messages or are refused") {
  fuzz::run([](Random& random) {
    std::deque<Message> messages(1 + random.below(4));
    for (Message& message : messages) message.sent = random.bytes(random.below(random.one_in(4) ? 9000 : 100));
    for (Message& message : messages)  // Zero bytes make the longer ones compressible.
      for (size_t at = 0; at < message.sent.size(); at += 4) message.sent[at] = {};
    std::deque<Sender> senders(1 + random.below(3));
    const bool garbled = !random.one_in(4);
    deal(random, messages, senders, garbled);
    Incoming incoming;
    for (Sender& sender : senders) {
      if (garbled && random.one_in(4)) random.mutate(sender.data);
      incoming.add(sender.connect(), uint32_t(incoming.streams()));
    }
    size_t wanted = 0;
    try {
      while (wanted < messages.size() || !std::ranges::all_of(senders, &Sender::ended)) {
        const size_t place = random.below(senders.size() + 1);
        if (place < senders.size()) {
          senders[place].send(random);
          incoming.ready(place, senders[place].ended());
        } else if (wanted < messages.size()) {
          Message& message = messages[wanted++];
          message.room.resize(message.sent.size());
          incoming.want(message.room, message.done);
        }
        for (size_t i = 0; i < senders.size(); ++i) incoming.read();  // one stream may set another one free
        for (Message& message : messages)                             // its owner may free a message that is done
          if (message.done && !std::exchange(message.taken, true))
            message.right = std::exchange(message.room, Data()) == message.sent;
      }
    } catch (const TransportError& error) {
      CHECK(garbled, error.what());
      return false;
    }
    const bool right = std::ranges::all_of(messages, &Message::right);
    CHECK(garbled || (right && !incoming.broken()));
    return right;
  });
}

TEST("a stream may end within a chunk while another is still bringing it") {
  for (const bool brought : {true, false}) {
    Random random(1);
    Sender slow, other;
    Message message{Data(100, std::byte{7}), Data(100)};
    const Frame first{0, 100, 0, 0, 0, 100}, again{0, 100, 0, 1, 0, 100};
    slow.append(&first, sizeof first), slow.append(message.sent.data(), 50);
    other.append(&again, sizeof again), other.append(message.sent.data(), brought ? 100 : 99);
    Incoming incoming;
    incoming.add(slow.connect(), 0), incoming.add(other.connect(), 1);
    incoming.want(message.room, message.done);
    const auto deliver = [&](Sender& sender, size_t place) {
      while (!sender.ended()) sender.send(random);
      incoming.ready(place, true);
      incoming.read();
    };
    deliver(slow, 0);
    CHECK(!incoming.broken());
    deliver(other, 1);
    CHECK(message.done == brought && incoming.broken() != brought);
  }
}

TEST("mutated notes have texts that end, or close their connection") {
  fuzz::run([](Random& random) {
    Sender sender;
    const size_t words = 1 + random.below(6);
    for (size_t i = 0; i < words; ++i) {
      const auto kind = ControlMessage::Kind(random.below(size_t(ControlMessage::kLastKind) + 1));
      const ControlMessage word{kind, uint32_t(random.one_in(2) ? sizeof(Note) : random.below(sizeof(Note))), i};
      sender.append(&word, sizeof word);
      if (kind == ControlMessage::Kind::note) sender.append(random.bytes(sizeof(Note)).data(), word.number);
    }
    const bool garbled = !random.one_in(4);
    if (garbled) random.mutate(sender.data);
    NoteStream stream(sender.connect());
    size_t taken = 0;
    const auto ends = [](const auto& text) { return std::memchr(text, 0, sizeof text) != nullptr; };
    const auto take = [&](const ControlMessage& word, const Note& note) {
      CHECK(word.kind <= ControlMessage::kLastKind && (garbled || word.value == taken));
      CHECK(ends(note.status) && ends(note.failure.host) && ends(note.failure.operation) && ends(note.failure.text));
      ++taken;
    };
    do {
      CHECK(!sender.ended(), "the end of the stream was not seen");
      sender.send(random);
    } while (stream.read(take));
    CHECK(garbled || taken == words);
    return taken == words;
  });
}

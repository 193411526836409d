// TCP between threads, each a rank with a link of its own: messages, collectives, ends, and strangers.
#include <signal.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include <array>
#include <atomic>
#include <chrono>
#include <cmath>
#include <cstring>
#include <random>
#include <thread>

#include "check.h"
#include "tcp_job.h"

using namespace pycoll;
using tcp_job::Job, tcp_job::kKey, tcp_job::kLoopback, tcp_job::sum;

namespace {

using Clock = std::chrono::steady_clock;
const bool kFull = check::flag("PYCOLL_TEST_FULL");

// A connection of nobody in the job.
tcp::Socket call_at(const TcpLink& link) {
  tcp::Socket socket = tcp::Socket::connect({"127.0.0.1", link.port()});
  for (int i = 0; i < 1000 && socket.error() == 0; ++i) {
    const iovec nothing[] = {{nullptr, 0}};
    if (socket.write(nothing)) break;
    std::this_thread::sleep_for(std::chrono::microseconds(50));
  }
  return socket;
}

void say(tcp::Socket& socket, const void* data, size_t bytes) {
  const iovec from[] = {{const_cast<void*>(data), bytes}};
  try {
    socket.write(from);
  } catch (const tcp::Socket::SocketError&) {  // it has been refused
  }
}

}  // namespace

TEST("messages of any length, in the order of their class, while the other class is held up") {
  Job job(2);
  const auto all = job.transports();
  const std::vector<size_t> lengths{0, 1, 24, 4071, 4096, 4097, 70'000, 3'000'000, 5, 0, 300'000};
  threads::run(2, [&](int rank) {
    Transport& self = *all[size_t(rank)];
    const Deadline deadline = Deadline::after(20);
    const int peer = 1 - rank;
    std::vector<std::vector<std::byte>> out, in;
    for (size_t i = 0; i < lengths.size(); ++i) {
      out.emplace_back(lengths[i], std::byte(16 * rank + int(i)));
      in.emplace_back(lengths[i]);
    }
    std::vector<std::byte> held(8'000'000, std::byte(rank + 1)), late(held.size());
    const auto user = self.post_send(peer, held, Traffic::p2p);  // which nobody takes yet
    std::vector<Transport::Ticket> tickets;
    for (size_t i = 0; i < lengths.size(); ++i) {
      tickets.push_back(self.post_recv(peer, in[i], Traffic::collective));
      tickets.push_back(self.post_send(peer, out[i], Traffic::collective));
    }
    for (const auto ticket : tickets) self.wait(ticket, deadline);
    for (size_t i = 0; i < lengths.size(); ++i)
      for (const std::byte each : in[i])
        PYCOLL_CHECK_AS(Error, each == std::byte(16 * peer + int(i)), "message ", i, " is wrong");
    self.wait(self.post_recv(peer, late, Traffic::p2p), deadline);
    self.wait(user, deadline);
    PYCOLL_CHECK_AS(Error, late.front() == std::byte(peer + 1) && late.back() == late.front(), "p2p is wrong");
  });
}

TEST("collectives, and several groups at once") {
  for (const int ranks : {2, 3, 5}) {
    Job job(ranks);
    const auto first = job.communicators(), second = job.communicators();
    threads::run(ranks, [&](int rank) {
      for (const size_t count : {1, 1009, 100'003}) {
        sum(*first[size_t(rank)], count);
        sum(*second[size_t(rank)], count);
      }
    });
  }
}

// Rank `lost` of four processes sends itself a signal. The others are to raise PeerFailed: seconds until each did, at
// most; infinite if one did not.
double seconds_until_known(int signal, double silence, const char* words) {
  constexpr int kRanks = 4, kLost = 2;
  struct Shared {
    std::array<std::atomic<uint16_t>, kRanks> ports;
    std::atomic<int64_t> ended;
    std::array<std::atomic<int64_t>, kRanks> known;
  };
  void* const memory = mmap(nullptr, sizeof(Shared), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
  Shared& shared = *new (memory) Shared{};
  const auto now = [] { return int64_t(Clock::now().time_since_epoch().count()); };
  const auto be = [&](int rank) {
    const auto link = std::make_shared<TcpLink>(kKey, rank, kRanks, liveness::Timeouts{silence, silence}, kLoopback);
    const uint32_t inbox = link->new_inbox();  // others may send there as soon as they are joined
    shared.ports[size_t(rank)] = link->port();
    std::vector<tcp::Place> places;
    for (auto& port : shared.ports) {
      while (!port) std::this_thread::sleep_for(std::chrono::milliseconds(1));
      places.push_back({"here", {"127.0.0.1"}, port});
    }
    tcp_job::join(*link, places);
    std::vector<LinkAddress> addresses;
    for (int peer = 0; peer < kRanks; ++peer) addresses.push_back({peer, inbox});
    Options options;
    options.timeout = 20;
    options.node_of = {0, 1, 2, 3};
    Communicator comm(nullptr,
                      std::make_shared<TcpTransport>(link, rank, threads::members(0, kRanks), addresses, nullptr, true),
                      options);
    try {
      for (int i = 0;; ++i) {
        sum(comm, 1000);
        if (rank != kLost || i < 20) continue;
        shared.ended = now();
        raise(signal);
      }
    } catch (const PeerFailed& error) {
      if (error.rank == kLost && std::strstr(error.what(), words)) shared.known[size_t(rank)] = now();
    }
  };
  std::array<pid_t, kRanks> children;
  for (int rank = 0; rank < kRanks; ++rank)
    if ((children[size_t(rank)] = fork()) == 0) {
      be(rank);
      _exit(0);
    }
  for (int rank = 0; rank < kRanks; ++rank)
    if (rank != kLost) waitpid(children[size_t(rank)], nullptr, 0);
  kill(children[kLost], SIGKILL);
  waitpid(children[kLost], nullptr, 0);
  double longest = 0;
  for (int rank = 0; rank < kRanks; ++rank) {
    if (rank == kLost) continue;
    const int64_t known = shared.known[size_t(rank)];
    longest = std::max(longest,
                       known ? std::chrono::duration<double>(Clock::duration(known - shared.ended)).count() : INFINITY);
  }
  munmap(memory, sizeof(Shared));
  return longest;
}

TEST("a rank's death is known to all without waiting for its silence") {
  const double seconds = seconds_until_known(SIGKILL, 3600, "exited or was killed");
  CHECK(std::isfinite(seconds), seconds, " s");
}

TEST("a rank that gives no sign of life is lost") {
  const double seconds = seconds_until_known(SIGSTOP, 1, "has not answered");
  CHECK(seconds > 0.4 && std::isfinite(seconds), seconds, " s");
}

TEST("signs of life as datagrams") {
  const tcp::Socket listener = tcp::Socket::listen();
  const uint16_t port = listener.own_address().port();
  tcp::Datagrams hearing(kLoopback, port), sending({}, 0);
  tcp::Hello hello;
  hello.from = 7;
  sending.send({"127.0.0.1", port}, hello);
  std::optional<tcp::Hello> heard;
  for (const Deadline deadline = Deadline::after(30); !heard && !deadline.passed();) heard = hearing.next(0);
  CHECK(heard && heard->from == 7);
  CHECK(tcp::Datagrams(kLoopback, port).sockets().empty());  // the port has its listener
}

TEST("notes are flushed while later heartbeats are not") {
  const auto [caller, called] = tcp_job::connections();
  tcp::NoteStream stream(caller);
  const Note note{};
  stream.send({tcp::ControlMessage::Kind::note}, &note);
  for (const Deadline deadline = Deadline::after(30); stream.backlog() > 0;) CHECK(!deadline.passed());
  for (int i = 0; i < 10'000'000 && stream.backlog() < 100'000; ++i)  // nobody reads
    stream.send({tcp::ControlMessage::Kind::heartbeat});
  PYCOLL_CHECK_AS(Error, stream.backlog() > 0 && stream.flushed(), "heartbeats are waited for");
  stream.send({tcp::ControlMessage::Kind::note}, &note);
  PYCOLL_CHECK_AS(Error, !stream.flushed(), "a note that cannot arrive is not waited for");
}

TEST("a note arrives whole, and one without a failure is short") {
  const auto [caller, called] = tcp_job::connections();
  tcp::NoteStream out(caller), in(called);
  Note answer{}, failure{};
  answer.is_transferring = 1;
  failure.failure.text[sizeof failure.failure.text - 2] = 'x';
  for (const Note* sent : {&failure, &answer}) {
    out.send({tcp::ControlMessage::Kind::note}, sent);
    bool has_arrived = false;
    for (const Deadline deadline = Deadline::after(30); !has_arrived && !deadline.passed();)
      in.read([&](const tcp::ControlMessage& word, const Note& note) {
        CHECK(std::memcmp(&note, sent, sizeof note) == 0 && (word.number < 280) == (sent == &answer));
        has_arrived = true;
      });
    CHECK(has_arrived);
  }
}

// Whatever a stranger sends, it is refused, and the job goes on.
TEST("strangers") {
  Job job(2);
  const auto comms = job.communicators();
  threads::run(2, [&](int rank) { sum(*comms[size_t(rank)], 1000); });
  std::minstd_rand random(3);
  const int count = kFull ? 1'000'000 : 3000;
  std::vector<tcp::Socket> silent;
  const uint64_t before = job.links[1]->acceptor().refused();
  int wanted = 0;
  tcp::Authenticator copier(kKey, 0, 2);
  const tcp::Hello seen = copier.sign({}, 1);         // with the serial number of rank 0's first call
  for (int i = 0; i < 1000; ++i) copier.sign({}, 1);  // Rank 0 will use these.
  for (int i = 0; i < count; ++i) {
    tcp::Socket stranger = call_at(*job.links[1]);
    tcp::Hello hello = copier.sign({}, 1);
    switch (i % 6) {
      case 0: {  // garbage, longer than a greeting
        std::array<uint32_t, 40> words;
        for (uint32_t& word : words) word = uint32_t(random());
        say(stranger, words.data(), sizeof words);
        break;
      }
      case 1: say(stranger, &hello, 1 + random() % (sizeof hello - 1)); break;             // broken off
      case 2: hello.proof[5] ^= std::byte{1}, say(stranger, &hello, sizeof hello); break;  // of another job
      case 3: ++hello.version, say(stranger, &hello, sizeof hello); break;
      case 4:
        hello.number = 999, hello = copier.sign(hello, 1), say(stranger, &hello, sizeof hello);
        break;  // not its own
      default: {
        say(stranger, &seen, sizeof seen);
        std::array<uint64_t, 20> frames;
        for (uint64_t& word : frames) word = random();
        say(stranger, frames.data(), sizeof frames);
      }
    }
    ++wanted;
    if (i % 500 == 0) silent.push_back(call_at(*job.links[1]));  // says nothing
    if (i % 1000 == 0) threads::run(2, [&](int rank) { sum(*comms[size_t(rank)], 1000); });
  }
  threads::run(2, [&](int rank) { sum(*comms[size_t(rank)], 100'000); });
  const Deadline deadline = Deadline::after(60);
  while (job.links[1]->acceptor().refused() - before < uint64_t(wanted) && !deadline.passed())
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
  CHECK(job.links[1]->acceptor().refused() - before >= uint64_t(wanted), job.links[1]->acceptor().refused() - before,
        " of ", wanted, " refused");
  CHECK(!job.links[0]->health(1).is_lost() && !job.links[1]->health(0).is_lost());
}

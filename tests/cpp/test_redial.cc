// Connections outlive their sockets: what a reset has lost is sent again, whichever end can dial, and what a rank has
// sent before it left still arrives.
#include <linux/filter.h>
#include <linux/tcp.h>
#include <netinet/in.h>
#include <sys/socket.h>
#include <unistd.h>

#include <atomic>
#include <deque>
#include <filesystem>
#include <random>

#include "check.h"
#include "core/background.h"
#include "tcp_job.h"

using namespace pycoll;
using tcp_job::Job, tcp_job::eventually, tcp_job::sum;

namespace {

std::vector<std::byte> random_bytes(size_t bytes, unsigned seed) {
  std::minstd_rand random(seed + 1);
  std::vector<std::byte> data(bytes);
  for (std::byte& each : data) each = std::byte(random() >> 8);
  return data;
}

// Passes bytes on between callers and a port, as a proxy does, and breaks its connections on demand. It acknowledges
// bytes that it then loses.
class Proxy {
 public:
  explicit Proxy(uint16_t port) : port_(port), thread_([this] { run(); }) {}
  ~Proxy() {
    stops_ = true;
    thread_.join();
  }
  uint16_t port() const { return listener_.own_address().port(); }
  // Of all connections, after so many more bytes each time; 0: never.
  void break_every(size_t bytes) { period_ = bytes; }
  int breaks() const { return breaks_; }

 private:
  struct Way {
    tcp::Socket from, to;
    std::vector<std::byte> held{};
    size_t prefix = 0;  // bytes to drop
  };

  void run() {
    for (size_t moved = 0; !stops_; rest(50e-6)) {
      while (tcp::Socket caller = listener_.accept()) {
        tcp::Socket callee = tcp::Socket::connect({"127.0.0.1", port_});
        ways_.push_back({caller.share(), callee.share(), {}, 1});
        ways_.push_back({std::move(callee), std::move(caller)});
      }
      std::erase_if(ways_, [&](Way& way) { return !pass(way, moved); });
      if (!period_ || moved < period_) continue;
      moved = 0;
      if (++breaks_ % 2)
        for (Way& way : ways_) way.from.reset();
      ways_.clear();
    }
  }

  static bool pass(Way& way, size_t& moved) {
    try {
      if (way.held.empty()) {
        way.held.resize(1 << 16);
        const iovec to[] = {{way.held.data(), way.prefix ? way.prefix : way.held.size()}};
        const std::optional<size_t> got = way.from.read(to);
        if (got == 0u) throw tcp::Socket::SocketError{EPIPE};
        way.held.resize(got && !std::exchange(way.prefix, 0) ? *got : 0);
      }
      const iovec from[] = {{way.held.data(), way.held.size()}};
      const size_t put = way.held.empty() ? 0 : way.to.write(from).value_or(0);
      way.held.erase(way.held.begin(), way.held.begin() + ptrdiff_t(put));
      moved += put;
      return true;
    } catch (const tcp::Socket::SocketError&) {
      shutdown(way.to.fd(), SHUT_WR);
      return false;
    }
  }

  const uint16_t port_;
  tcp::Socket listener_ = tcp::Socket::listen("127.0.0.1");
  std::deque<Way> ways_;
  std::atomic<size_t> period_{0};
  std::atomic<int> breaks_{0};
  std::atomic<bool> stops_{false};
  std::thread thread_;
};

// The two ends of one connection, which the test gives its sockets as a link would.
struct Ends {
  explicit Ends(size_t slack = 0) : one(slack), other(slack) { attach(); }
  void attach() {
    one.suspend();
    other.suspend();
    auto [caller, called] = tcp_job::sockets();
    fd = caller.fd();
    other_fd = called.fd();
    one.attach(std::move(caller));
    other.attach(std::move(called));
  }
  size_t write(ConstBytes bytes, tcp::Connection::Memory memory = tcp::Connection::Memory::transient) {
    advance();
    const iovec from[] = {{const_cast<std::byte*>(bytes.data()), bytes.size()}};
    return bytes.empty() ? 0 : one.write(from, memory).value_or(0);
  }
  size_t read(Bytes bytes) {
    advance();
    const iovec to[] = {{bytes.data(), bytes.size()}};
    return other.read(to).value_or(0);
  }
  void advance() { one.advance(true), other.advance(true); }

  tcp::Connection one, other;
  int fd = -1, other_fd = -1;
};

void drop_incoming(int fd) {
  sock_filter nothing = BPF_STMT(BPF_RET | BPF_K, 0);
  const sock_fprog program{1, &nothing};
  CHECK(setsockopt(fd, SOL_SOCKET, SO_ATTACH_FILTER, &program, sizeof program) == 0);
}

// Another descriptor for the socket of this process that has received so much.
tcp::Socket socket_that_got(size_t least) {
  for (const auto& entry : std::filesystem::directory_iterator("/proc/self/fd")) {
    const int fd = std::stoi(entry.path().filename());
    tcp_info info{};
    socklen_t bytes = sizeof info;
    if (fd > 2 && getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &bytes) == 0 && info.tcpi_bytes_received >= least)
      return tcp::Socket::adopt(dup(fd));
  }
  return {};
}

}  // namespace

TEST("a replay buffer gives back what it keeps, while it wraps and grows") {
  const std::vector<std::byte> stream = random_bytes(300'000, 0);
  std::minstd_rand random(1);
  tcp::ReplayBuffer buffer;
  while (buffer.end() < stream.size() - 3000) {
    buffer.append(std::span(stream).subspan(buffer.end(), random() % 2000));
    buffer.drop_before(buffer.begin() + random() % (random() % 50 ? 1 + buffer.size() / 4 : buffer.size() + 500));
    if (random() % 10 == 0) buffer.shrink();
    for (uint64_t at = buffer.begin(); at < buffer.end(); at += buffer.from(at).size())
      CHECK(std::ranges::equal(buffer.from(at), std::span(stream).subspan(at, buffer.from(at).size())), at);
  }
}

TEST("lent bytes are read only when their loan ends, and only if they have not arrived") {
  const std::vector<std::byte> stream = random_bytes(300'000, 0);
  std::vector<std::byte> memory(stream.size());
  std::minstd_rand random(1);
  tcp::SentBytes sent;
  while (sent.end() < stream.size() - 20'000) {
    const uint64_t first = sent.end();
    uint64_t lent = 0;
    for (int part = 0; part < 8; ++part) {
      const size_t at = sent.end(), bytes = 1 + random() % 2000;
      if (random() % 2) {
        sent.append(std::span(stream).subspan(at, bytes));
        continue;
      }
      sent.borrow(std::span(memory).subspan(at, bytes));
      lent = sent.end();
    }
    const uint64_t last = sent.end(), arrived = sent.begin() + random() % (last - sent.begin());
    const Bytes loan = std::span(memory).subspan(first, last - first);
    CHECK(sent.end_of_loans(loan) == lent && sent.end_of_loans(std::span(memory).first(first)) == 0);
    sent.drop_before(arrived);
    std::ranges::copy(std::span(stream).subspan(first, loan.size()), loan.begin());
    sent.copy_before(first + random() % loan.size());
    sent.copy_before(sent.end_of_loans(loan));
    std::ranges::fill(loan, std::byte(0));
    CHECK(!sent.has_loans() && sent.begin() == arrived && sent.end() == last);
    for (uint64_t at = arrived; at < last; at += sent.from(at).size())
      CHECK(std::ranges::equal(sent.from(at), std::span(stream).subspan(at, sent.from(at).size())), at);
  }
}

TEST("a stream goes on over new sockets, whatever the old ones held or had lost") {
  const std::vector<std::byte> sent = random_bytes(kQuick ? 2'000'000 : 20'000'000, 2);
  std::vector<std::byte> received(sent.size());
  std::minstd_rand random(3);
  Ends ends;
  std::vector<std::byte> memory = sent;
  size_t put = 0, got = 0, reclaimed = 0;
  const auto write = [&](size_t bytes) {
    using Memory = tcp::Connection::Memory;
    put += ends.write(std::span(memory).subspan(put, std::min(bytes, sent.size() - put)),
                      random() % 3 ? Memory::lent : Memory::transient);
    if (random() % 4) return;
    const Bytes reused = std::span(memory).subspan(reclaimed, random() % (put - reclaimed + 1));
    ends.one.reclaim(reused);
    std::ranges::fill(reused, std::byte(0));
    reclaimed += reused.size();
  };
  for (const Deadline deadline = Deadline::after(120); got < sent.size() && !deadline.passed();) {
    const size_t most = random() % 4 ? 3000 : 400'000;
    write(1 + random() % most);
    if (random() % 3)
      got += ends.read(std::span(received).subspan(got, std::min(1 + random() % most, sent.size() - got)));
    if (random() % 8) continue;
    if (random() % 2) {  // The way is cut for a while before the socket is replaced.
      drop_incoming(ends.other_fd);
      write(most);
    }
    ends.attach();
  }
  CHECK(received == sent, got, " of ", sent.size());
}

TEST("bytes that a proxy has acknowledged and lost come again if they were kept, and else fail the stream") {
  for (const size_t slack : {size_t(0), size_t(1) << 20}) {
    Ends ends(slack);
    const std::vector<std::byte> sent = random_bytes(20'000, 4);
    std::vector<std::byte> received(sent.size());
    CHECK(eventually([&] { return ends.write(sent) == sent.size(); }));
    CHECK(eventually([&] { return ends.one.unanswered() == 0; }));
    CHECK(recv(ends.other_fd, received.data(), 5000, 0) == 5000);
    while (recv(ends.other_fd, received.data(), received.size(), MSG_DONTWAIT) > 0) {
    }
    ends.attach();
    size_t got = 0;
    CHECK(eventually(
        [&] { return (got += ends.read(std::span(received).subspan(got))) == sent.size() || ends.one.has_failed(); }));
    CHECK(slack ? received == sent : ends.one.has_failed() && got == 0, slack);
  }
}

TEST("sums are right while a proxy breaks all connections again and again, near and far") {
  for (const double round_trip : {0.0, 0.05}) {
    std::deque<Proxy> proxies;
    Job job(3, 60, [&](tcp::Place& place, int) {
      place.port = proxies.emplace_back(place.port).port();
      place.prefix = ">";
    });
    const auto comms = job.communicators(round_trip);
    for (Proxy& proxy : proxies) proxy.break_every(700'001);
    threads::run(3, [&](int rank) {
      if (rank == 1) enter_background();  // Its sockets then have low-water marks.
      for (int i = 0; i < (kQuick ? 1 : 4); ++i)
        for (const size_t count : {1, 1009, 500'003}) sum(*comms[size_t(rank)], count);
    });
    CHECK(proxies[0].breaks() + proxies[1].breaks() + proxies[2].breaks() >= 3);
    for (Proxy& proxy : proxies) proxy.break_every(0);
  }
}

TEST("what a reset has lost arrives although its sender does not call again") {
  std::optional<Proxy> proxy;
  Job job(2, 60, [&](tcp::Place& place, int rank) {
    if (rank == 0) place = {"here", place.hosts, proxy.emplace(place.port).port(), {}, {}, ">"};
  });
  const auto all = job.transports();
  const Deadline deadline = Deadline::after(60);
  const std::vector<std::byte> sent = random_bytes(50'000, 5);
  std::vector<std::byte> received(sent.size());
  proxy->break_every(30'000);
  all[1]->wait(all[1]->post_send(0, sent, Traffic::p2p), deadline);
  CHECK(eventually([&] { return proxy->breaks() > 0; }));
  proxy->break_every(0);
  all[0]->wait(all[0]->post_recv(1, received, Traffic::p2p), deadline);
  CHECK(received == sent);
}

TEST("a sender may change its memory after wait(), test() or abandon(), although a reset loses what it has sent") {
  for (const std::string_view end : {"wait", "test", "abandon"}) {
    Job job(2);
    const auto all = job.transports();
    const Deadline deadline = Deadline::after(60);
    std::vector<std::byte> first(200'000), arrived(first.size());
    threads::run(2, [&](int rank) {
      Transport& own = *all[size_t(rank)];
      own.wait(rank ? own.post_send(0, first, Traffic::p2p) : own.post_recv(1, arrived, Traffic::p2p), deadline);
    });
    const tcp::Socket receiving = socket_that_got(first.size());
    drop_incoming(receiving.fd());

    const std::vector<std::byte> sent = random_bytes(2 * tcp::Connection::kLeastLent, 7);
    std::vector<std::byte> memory = sent, received(sent.size());
    const auto sending = all[1]->post_send(0, memory, Traffic::p2p);
    if (end == "wait") all[1]->wait(sending, deadline);
    if (end == "test") CHECK(eventually([&] { return all[1]->test(sending); }));
    if (end == "abandon") {
      all[1]->wait(all[1]->post_send(0, {}, Traffic::p2p), deadline);  // so the system has taken all before it
      all[1]->abandon();
    }
    std::ranges::fill(memory, std::byte(0));
    const sockaddr nowhere{AF_UNSPEC, {}};
    CHECK(connect(receiving.fd(), &nowhere, sizeof nowhere) == 0);
    all[0]->wait(all[0]->post_recv(1, received, Traffic::p2p), deadline);
    CHECK(received == sent, end);
  }
}

TEST("one end of a pair is enough to dial") {
  const tcp::Socket mute = tcp::Socket::listen("127.0.0.1");
  for (const int hidden : {0, 1})
    for (const uint16_t port : {uint16_t(1), mute.own_address().port()}) {  // Calls are refused, or get no answer.
      Job job(2, 60, [&](tcp::Place& place, int rank) {
        if (rank == hidden) place.port = port;
      });
      const auto comms = job.communicators();
      threads::run(2, [&](int rank) { sum(*comms[size_t(rank)], 100'003); });
    }
}

TEST("ranks that cannot reach each other name every address that they have tried") {
  TcpLink link(tcp_job::kKey, 1, 2, {60, 60}, tcp_job::kLoopback);
  const tcp::Place nowhere{"there", {"127.0.0.2", "127.0.0.3"}, 1};
  link.roster().connect({nowhere, nowhere});
  CHECK(eventually([&] {
    const auto missing = link.roster().await_joined(0.01);
    CHECK(missing.size() == 1 && missing[0].first == 0);
    return missing[0].second.starts_with("127.0.0.2:1: Connection refused") &&
           missing[0].second.find("; 127.0.0.3:1: Connection refused") != std::string::npos;
  }));
}

TEST("all that a rank has sent arrives after it has left and its link has ended") {
  for (const size_t bytes : {size_t(1), size_t(100'000), size_t(1'000'000)}) {
    Job job(2);
    auto all = job.transports();
    const Deadline deadline = Deadline::after(60);
    const std::vector<std::byte> sent = random_bytes(bytes, 6);
    std::vector<std::byte> received(bytes);
    const auto sending = all[1]->post_send(0, sent, Traffic::p2p);
    all[1]->wait(sending, deadline);
    all[1]->abandon();
    all[1]->peers().leave();
    all.pop_back();
    job.links[1]->linger(false);
    job.links.pop_back();
    CHECK(eventually([&] { return job.links[0]->health(1).has_ended(); }));
    all[0]->wait(all[0]->post_recv(1, received, Traffic::p2p), deadline);
    CHECK(received == sent, bytes);
    std::string sentence;
    try {
      all[0]->wait(all[0]->post_recv(1, received, Traffic::p2p), deadline);
    } catch (const PeerFailed& error) {
      sentence = error.what();
    }
    CHECK(sentence.find(kLeft) != std::string::npos, sentence);
  }
}

TEST("a collective with a rank that has closed before it began fails, whichever of the two it is") {
  for (const size_t closed : {0, 1}) {
    Job job(2);
    const auto comms = job.communicators();
    comms[closed]->close();
    std::string sentence;
    try {
      sum(*comms[1 - closed], 10);
    } catch (const PeerFailed& error) {
      sentence = error.what();
    }
    CHECK(sentence.find(kLeft) != std::string::npos, closed, sentence);
  }
}

TEST("a refusal proves a death only at an address that is known to be the rank's own") {
  const auto is_trusted = [](const char* caller, bool outran) {
    tcp::Routes routes;
    routes.set_place({"here", {"10.0.0.2"}, 7}, {});
    routes.note_caller({caller, 50'000}, outran);
    return routes.is_trusted();
  };
  CHECK(is_trusted("10.0.0.2", false) && !is_trusted("10.0.0.2", true) && !is_trusted("192.0.2.1", false));
}

TEST("other addresses are dialed only if the named one has never worked, and has had its time") {
  const auto dialed = [](bool has_opened) {
    tcp::Routes routes;
    routes.set_place({"there", {"10.0.0.2", "10.8.0.2", "172.17.0.1"}, 7, {}, {}, "", {{"10.8.0.2", 7}}}, {});
    if (has_opened) {
      routes.note_answer(routes.route(0, {}));
      routes.note_open();
    }
    std::string hosts;
    size_t attempt = 0;
    for (const double now : {50.0, 50.1, 50.2, 51.9, 52.0, 53.0, 54.0}) {
      routes.note_attempt(attempt, now, 2);
      hosts += routes.route(attempt++, {}).to.host() + " ";
    }
    return hosts;
  };
  CHECK(dialed(false) == "10.8.0.2 10.8.0.2 10.8.0.2 10.8.0.2 10.0.0.2 172.17.0.1 10.8.0.2 ", dialed(false));
  CHECK(dialed(true) == "10.8.0.2 10.8.0.2 10.8.0.2 10.8.0.2 10.8.0.2 10.8.0.2 10.8.0.2 ", dialed(true));
}

TEST("ranks whose proxy ends their sockets and drops their calls do not take each other for dead") {
  std::deque<Proxy> proxies;
  // On a busy machine the redials may give no early verdict, so the heartbeat timeout is shorter than the wait below.
  Job job(2, 10, [&](tcp::Place& place, int) {
    place = {"here", place.hosts, proxies.emplace_back(place.port).port(), {}, {}, ">"};
  });
  for (Proxy& proxy : proxies) proxy.break_every(1);
  const auto all = job.transports();
  // A redial can withdraw the verdict, so the check looks at the values that ended the wait.
  ProcessLiveness of_first = ProcessLiveness::alive, of_second = ProcessLiveness::alive;
  CHECK(eventually([&] {
    of_second = all[0]->peers().life(1);
    of_first = all[1]->peers().life(0);
    return of_first != ProcessLiveness::alive && of_second != ProcessLiveness::alive;
  }));
  CHECK(of_first == ProcessLiveness::silent && of_second == ProcessLiveness::silent, int(of_first), " and ",
        int(of_second));
}

TEST("a rank that was left out is told, and does not take the others for dead when they leave") {
  Job job(2);
  const auto first = job.transports(), second = job.transports();
  first[0]->peers().exclude(1);
  second[0]->peers().leave();
  CHECK(eventually([&] { return second[1]->peers().life(0) != ProcessLiveness::alive; }));
  CHECK(first[1]->peers().is_excluded() && !second[1]->peers().is_excluded() && !first[0]->peers().is_excluded());
  CHECK(second[1]->peers().life(0) == ProcessLiveness::silent);
}

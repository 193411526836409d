// What keeps strangers out of the core's sockets: proofs of the key, limits on callers, and the kernel's credentials.
#include <poll.h>
#include <signal.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

#include <filesystem>
#include <numeric>

#include "check.h"
#include "device/descriptors.h"
#include "tcp_job.h"

using namespace pycoll;
using tcp::Authenticator, tcp::Hello, tcp::Socket;
using tcp_job::eventually, tcp_job::kKey, tcp_job::kLoopback;

namespace {

const tcp::Key kOtherKey{std::byte{9}};

ConstBytes bytes_of(std::string_view text) {
  return std::as_bytes(std::span(text));
}

std::string hex(const Digest& digest) {
  std::string text;
  for (const std::byte each : digest) text += {"0123456789abcdef"[int(each) / 16], "0123456789abcdef"[int(each) % 16]};
  return text;
}

void await(const Socket& socket, short events) {
  pollfd entry{socket.fd(), events, 0};
  CHECK(poll(&entry, 1, 30'000) == 1);
}

Socket call(const TcpLink& link) {
  Socket socket = Socket::connect({"127.0.0.1", link.port()});
  await(socket, POLLOUT);
  return socket;
}

void say(Socket& socket, const Hello& hello, size_t bytes = sizeof(Hello)) {
  const iovec from[] = {{const_cast<Hello*>(&hello), bytes}};
  CHECK(socket.write(from) == bytes);
}

Hello on_received(Socket& socket) {
  Hello hello;
  const iovec to[] = {{&hello, sizeof hello}};
  await(socket, POLLIN);
  CHECK(socket.read(to) == sizeof hello);
  return hello;
}

// With an inbox it is for a new connection of the higher rank.
Hello hello_for(Hello::Purpose purpose, uint32_t inbox = 0) {
  static uint32_t opened = 0;
  Hello hello;
  hello.purpose = purpose;
  hello.description.inbox = inbox;
  hello.number = inbox ? 2 * ++opened - 1 : 0;
  return hello;
}

// Rank 0 of two, with a group that only collects connections. The test plays rank 1.
struct Callee {
  explicit Callee(double silence = 60) : link(kKey, 0, 2, {silence, silence}, kLoopback) {}

  Hello data() { return caller.sign(hello_for(Hello::Purpose::connect, inbox), 0); }
  bool admits(const Hello& hello, Socket socket) {
    const uint64_t refused = link.acceptor().refused();
    say(socket, hello);
    bool admitted = false;
    CHECK(eventually(
        [&] { return (admitted = !link.visits(inbox)->take().empty()) || link.acceptor().refused() > refused; }));
    return admitted;
  }
  bool admits(const Hello& hello) { return admits(hello, call(link)); }

  TcpLink link;
  const uint32_t inbox = link.new_inbox();
  Authenticator caller{kKey, 1, 2};
};

bool defers_accept() {
  Socket listener = Socket::listen("127.0.0.1");
  listener.defer_accept(5);
  const Socket silent = Socket::connect(listener.own_address());
  await(silent, POLLOUT);
  return !listener.accept();
}

size_t open_descriptors() {
  return size_t(std::distance(std::filesystem::directory_iterator("/proc/self/fd"), {}));
}

// Whether an inbox takes the descriptor that a process of that user has sent.
bool takes_descriptor_of(uid_t user) {
  DescriptorInbox inbox;
  int ends[2];
  CHECK(pipe(ends) == 0);
  const pid_t child = fork();
  if (child == 0) {
    if (setuid(user) != 0) _exit(1);
    DescriptorInbox own;
    try {
      own.exchange({inbox.name()}, ends[0], Deadline::after(0));
    } catch (const DeviceError&) {  // it has sent its own, and the parent has not yet
    }
    const InboxName name = own.name();
    if (write(ends[1], &name, sizeof name) > 0) sleep(60);
    _exit(0);
  }
  close(ends[1]);
  InboxName name;
  CHECK(read(ends[0], &name, sizeof name) == sizeof name);
  const size_t before = open_descriptors();
  bool taken = true;
  try {
    close(inbox.exchange({name}, ends[0], Deadline::after(0.05)).front());
  } catch (const DeviceError&) {
    taken = false;
  }
  kill(child, SIGKILL);
  waitpid(child, nullptr, 0);
  CHECK(open_descriptors() == before);
  close(ends[0]);
  return taken;
}

}  // namespace

TEST("HMAC-SHA256 gives the vectors of RFC 4231") {
  using std::string;
  string counting(25, 0);
  std::iota(counting.begin(), counting.end(), 1);
  const std::vector<std::array<string, 3>> vectors{
      {string(20, '\x0b'), "Hi There", "b0344c61d8db38535ca8afceaf0bf12b881dc200c9833da726e9376c2e32cff7"},
      {"Jefe", "what do ya want for nothing?", "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843"},
      {string(20, '\xaa'), string(50, '\xdd'), "773ea91e36800e46854db8ebd09181a72959098b3ef8c122d9635514ced565fe"},
      {counting, string(50, '\xcd'), "82558a389a443c0ea4cc819899f2083a85f0faa3e578f8077a2e3ff46729665b"},
      {string(20, '\x0c'), "Test With Truncation", "a3b6167473100ee06e0c796c2955552b"},
      {string(131, '\xaa'), "Test Using Larger Than Block-Size Key - Hash Key First",
       "60e431591ee0b67f0d8a26aacbf5b77f8e0bc6213728c5140546040f0ee37f54"},
      {string(131, '\xaa'),
       "This is a test using a larger than block-size key and a larger than block-size data. The key needs to be "
       "hashed before being used by the HMAC algorithm.",
       "9b09ffa71b942fcb27635fbcd5b0e944bfdc63644f0713938a7f51535c3a35e2"}};
  for (const auto& [key, message, wanted] : vectors) {
    const string got = hex(Hmac(bytes_of(key)).of(bytes_of(message)));
    CHECK(got.starts_with(wanted), got);
  }
}

// The digest is that of Python's hashlib, for the digests of b"a" * n with n from 0 to 199.
TEST("SHA-256 pads messages of every length") {
  Sha256 all;
  for (size_t n = 0; n < 200; ++n) all.add(Sha256().add(bytes_of(std::string(n, 'a'))).finish());
  CHECK(hex(all.finish()) == "752c007f38611cfbf5fa42cb1cea3d8e086491c844d0cc4defd632cb81423506");
}

TEST("serial numbers count once, in any order, and take no room once the gaps are filled") {
  std::vector<uint64_t> numbers(5000);
  std::iota(numbers.begin(), numbers.end(), 1);
  std::shuffle(numbers.begin(), numbers.end(), std::minstd_rand(1));
  tcp::Serials serials;
  for (size_t i = 0; i < numbers.size(); ++i)
    CHECK(serials.insert(numbers[i]) && !serials.insert(numbers[i]) && !serials.insert(numbers[i / 2]), numbers[i]);
  CHECK(serials.ranges() == 1);
}

TEST("a hello counts only unchanged, and only at its receiver") {
  Authenticator sender(kKey, 1, 3), receiver(kKey, 0, 3), third(kKey, 2, 3), other_link(kOtherKey, 0, 3);
  const Hello hello = sender.sign(hello_for(Hello::Purpose::connect), 0);
  for (size_t bit = 0; bit < 8 * sizeof hello; ++bit) {
    Hello changed = hello;
    reinterpret_cast<std::byte*>(&changed)[bit / 8] ^= std::byte(1 << bit % 8);
    CHECK(!receiver.accept(changed) && !third.accept(changed), "bit ", bit);
  }
  CHECK(!third.accept(hello) && !other_link.accept(hello) && !sender.accept(hello));
  CHECK(receiver.accept(hello) && !receiver.accept(hello));
  CHECK(!sender.accept(receiver.answer(hello)));
}

TEST("the port refuses another key and a replayed hello, and admits one that was overtaken") {
  Callee callee;
  CHECK(!callee.admits(Authenticator(kOtherKey, 1, 2).sign(hello_for(Hello::Purpose::connect, callee.inbox), 0)));
  const Hello first = callee.data();
  for (int i = 0; i < 10'000; ++i) callee.data();
  const Hello later = callee.data();
  CHECK(callee.admits(later) && callee.admits(first));
  CHECK(!callee.admits(later) && !callee.admits(first));
  const Hello notes = callee.caller.sign({}, 0);
  Socket control = call(callee.link);
  say(control, notes);
  CHECK(callee.caller.is_answer(on_received(control), notes));
  CHECK(!callee.admits(notes) && !callee.admits(callee.caller.sign(hello_for(Hello::Purpose::alive), 0)));
}

TEST("a caller takes no answer that is reflected, made with another key, or replayed") {
  Socket listener = Socket::listen("127.0.0.1");
  TcpLink link(kKey, 1, 2, liveness::Timeouts{60, 60}, kLoopback);
  threads::run(2, [&](int thread) {
    const tcp::Place place{"here", kLoopback, listener.own_address().port()};
    if (thread == 0) return tcp_job::join(link, {place, place});
    const Authenticator right(kKey, 0, 2), wrong(kOtherKey, 0, 2);
    Hello earlier;
    for (int attempt = 0; attempt < 4; ++attempt) {  // it calls again only after an answer that it has not taken
      await(listener, POLLIN);
      Socket socket = listener.accept();
      const Hello hello = on_received(socket);
      say(socket, std::array{hello, wrong.answer(hello), right.answer(earlier), right.answer(hello)}[size_t(attempt)]);
      const tcp::Preamble preamble{};
      if (attempt == 3) send(socket.fd(), &preamble, sizeof preamble, 0);
      await(socket, POLLIN);
      earlier = hello;
    }
  });
}

TEST("replayed and forged heartbeats do not keep a silent rank alive") {
  Callee callee(0.2);
  Socket control = call(callee.link);
  say(control, callee.caller.sign({}, 0));
  on_received(control);
  const tcp::Preamble preamble{};
  CHECK(::send(control.fd(), &preamble, sizeof preamble, 0) == sizeof preamble);
  const tcp::Place place{"here", kLoopback, callee.link.port()};
  const Socket unread = Socket::datagrams("127.0.0.1", 0);
  tcp_job::join(callee.link, {place, {"here", kLoopback, unread.own_address().port()}});

  tcp::Datagrams datagrams({}, 0);
  const auto send = [&](const Hello& hello) { datagrams.send({"127.0.0.1", place.port}, hello); };
  const Hello alive = hello_for(Hello::Purpose::alive);
  const Hello older = callee.caller.sign(alive, 0), newer = callee.caller.sign(alive, 0);
  send(older), send(newer), send(newer);
  CHECK(eventually([&] { return callee.link.acceptor().refused() > 0; }) && callee.link.acceptor().refused() == 1);
  Authenticator forger(kOtherKey, 1, 2);
  Hello renumbered = newer;
  CHECK(eventually([&] {
    ++renumbered.serial;
    for (const Hello& hello : {older, newer, renumbered, forger.sign(alive, 0), callee.data()}) send(hello);
    return callee.link.health(1).is_silent();
  }));
}

TEST(
    "callers that never finish their hello take few descriptors, and do not push out a rank that is late with its "
    "own") {
  constexpr size_t kCallers = 600;  // with the link's ends they would not fit
  rlimit files{};
  CHECK(getrlimit(RLIMIT_NOFILE, &files) == 0);
  const rlimit usual{std::min<rlim_t>(1024, files.rlim_max), files.rlim_max};
  CHECK(setrlimit(RLIMIT_NOFILE, &usual) == 0);
  Callee callee;
  Socket late = call(callee.link);
  const size_t before = open_descriptors();
  std::vector<Socket> callers;
  for (size_t i = 0; i < kCallers; ++i) say(callers.emplace_back(call(callee.link)), {}, 1);
  CHECK(eventually([&] { return callee.link.acceptor().refused() >= kCallers - usual.rlim_cur / 8; }));
  CHECK(open_descriptors() <= before + kCallers + usual.rlim_cur / 8 + 1 && !callee.link.starved());
  const auto arrives = [&](Socket socket) {
    say(socket, callee.data());
    return eventually([&] { return !callee.link.visits(callee.inbox)->take().empty(); });
  };
  CHECK(arrives(call(callee.link)));
  // An emulator may not pass the option on that keeps silent callers in the kernel.
  if (defers_accept()) CHECK(arrives(std::move(late)));
  CHECK(setrlimit(RLIMIT_NOFILE, &files) == 0);
}

TEST("a link listens at one port of each of its addresses") {
  const std::vector<std::string> hosts{"127.0.0.2", "127.0.0.3"};
  TcpLink link(kKey, 0, 2, liveness::Timeouts{60, 60}, hosts);
  for (const std::string& host : hosts) {
    const uint64_t before = link.acceptor().refused();
    Socket socket = Socket::connect({host, link.port()});
    await(socket, POLLOUT);
    say(socket, {});
    CHECK(eventually([&] { return link.acceptor().refused() == before + 1; }), host);
    tcp::Datagrams({}, 0).send({host, link.port()}, {});
    CHECK(eventually([&] { return link.acceptor().refused() == before + 2; }), host);
  }
}

TEST("a rank is called back where it listens, whatever address its call came from") {
  for (const bool listens_there : {false, true}) {
    tcp::Routes routes;
    routes.set_place({"here", {"10.0.0.2"}, 7, {}, {listens_there ? "10.0.0.9" : "10.0.1.2"}}, {});
    routes.note_caller({"10.0.1.2", 50'000}, false);
    CHECK(routes.best().text() == (listens_there ? "10.0.1.2:7" : "10.0.0.2:7"));
  }
}

TEST("descriptors are taken from the same user only") {
  CHECK(takes_descriptor_of(getuid()));
  if (getuid() == 0) CHECK(!takes_descriptor_of(12345));  // only root can be another user
}

// TCP between near ranks: what shares a packet or a connection, and more connections where each is held to a rate.
#include <linux/tcp.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <filesystem>

#include "check.h"
#include "tcp_job.h"

using namespace pycoll;
using tcp_job::Job, tcp_job::sum;

namespace {

// A sender that always has something waiting, looked at every two milliseconds. Rates are in bytes a second.
struct Network {
  double line, flow;
  bool stalls = false;  // the receiver has no room
  uint64_t waiting = 1 << 21;
  tcp::Flows flows{};
  tcp::Backlog backlog{};
  double now = 100, on_trial = 0;

  // Returns the share of the line that was used.
  double run(double seconds) {
    constexpr double kStep = 0.002;
    const uint64_t before = backlog.arrived;
    for (const double end = now + seconds; now < end; now += kStep) {
      backlog.arrived += uint64_t(kStep * std::min(line, flow * double(flows.count())));
      backlog.waiting = waiting;
      backlog.stalled += stalls ? kStep : 0;
      on_trial += flows.count() == flows.best() ? 0 : kStep;
      flows.update(backlog, now);
    }
    return double(backlog.arrived - before) / seconds / line;
  }
};

struct Connection {
  int fd;
  tcp_info info;
};

// Both ends of each are in this process.
std::vector<Connection> connections() {
  std::vector<Connection> all;
  for (const auto& entry : std::filesystem::directory_iterator("/proc/self/fd")) {
    Connection one{std::stoi(entry.path().filename()), {}};
    socklen_t bytes = sizeof one.info;
    if (one.fd > 2 && getsockopt(one.fd, IPPROTO_TCP, TCP_INFO, &one.info, &bytes) == 0) all.push_back(one);
  }
  return all;
}

// With data, and sent for the first time.
uint64_t packets() {
  uint64_t count = 0;
  for (const Connection& each : connections()) count += each.info.tcpi_data_segs_out - each.info.tcpi_total_retrans;
  return count;
}

}  // namespace

TEST("capped flows double until they fill the line") {
  for (const auto& [parts, wanted] : {std::pair{2., 2u}, {3., 4u}, {4., 4u}, {5., 8u}, {100., 16u}}) {
    Network network{2.5e9, 2.5e9 / parts};
    network.run(0.6);
    CHECK(network.flows.best() == wanted, network.flows.best(), " for ", parts);
    const double used = network.run(100) / std::min(1.0, wanted / parts);
    CHECK(network.flows.best() == wanted && used > 0.99, used, " for ", parts);
  }
}

TEST("a line that one flow fills keeps one, and sees few trials") {
  Network network{1.25e8, 1.25e8};
  network.run(300);
  CHECK(network.flows.best() == 1);
  CHECK(network.on_trial > 0 && network.on_trial < 1, network.on_trial);
}

TEST("flows go when the cap does, and come when it is back") {
  Network network{1.25e9, 1.25e9 / 8};
  network.run(1);
  CHECK(network.flows.best() == 8);
  network.flow = network.line;
  network.run(10);
  CHECK(network.flows.best() == 1, network.flows.best());
  network.flow = network.line / 4;
  network.run(70);
  CHECK(network.flows.best() == 4, network.flows.best());
}

TEST("nothing is tried where the receiver is the limit, or little is sent") {
  Network slow_receiver{1.25e9, 1.25e8, true}, idle{1.25e9, 1.25e8, false, 1000};
  for (Network* network : {&slow_receiver, &idle}) {
    network->run(10);
    CHECK(network->on_trial == 0);
  }
}

TEST("sums stay right while flows are added") {
  for (const int ranks : {2, 3}) {
    Job job(ranks);
    const auto comms = job.communicators();
    const auto sums = [&](std::vector<size_t> counts) {
      threads::run(ranks, [&](int rank) {
        for (const size_t count : counts) sum(*comms[size_t(rank)], count);
      });
    };
    sums({1, 1, 1});
    size_t carrying = 0;
    for (const Deadline deadline = Deadline::after(120); carrying < 2 * size_t(ranks) && !deadline.passed();) {
      carrying = 0;
      for (const Connection& each : connections()) {
        const unsigned rate = 30'000'000;
        setsockopt(each.fd, SOL_SOCKET, SO_MAX_PACING_RATE, &rate, sizeof rate);
        carrying += each.info.tcpi_bytes_acked > 500'000;
      }
      sums({1'000'003, 1, 1009, 100'003});
    }
    CHECK(carrying >= 2 * size_t(ranks), carrying, " connections carry data");
  }
}

TEST("a connection that the peer never takes gets no chunk") {
  tcp::Outgoing outgoing;
  tcp::Incoming incoming;
  const auto [caller, called] = tcp_job::connections();
  outgoing.add(caller);
  outgoing.add(std::make_shared<tcp::Connection>());
  incoming.add(called, 0);
  outgoing.spread(2);
  std::vector<std::byte> out(1'000'000, std::byte(7)), in(out.size());
  bool sent = false, received = false;
  outgoing.send(out, sent);
  incoming.want(in, received);
  for (const Deadline deadline = Deadline::after(30); !received && !deadline.passed(); incoming.read()) {
    outgoing.ready(0), incoming.ready(0, false);
    outgoing.write();
  }
  CHECK(sent && received && in == out && !outgoing.broken());
}

TEST("a header shares a packet with what follows it, and leaves alone if nothing does") {
  Job job(2, 3600);
  const auto all = job.transports();
  Transport &sender = *all[0], &receiver = *all[1];
  const Deadline deadline = Deadline::after(30);
  const std::vector<std::byte> header(32, std::byte(1)), payload(500, std::byte(2));
  const auto receive = [&](const std::vector<std::byte>& wanted) {
    std::vector<std::byte> got(wanted.size());
    receiver.wait(receiver.post_recv(0, got, Traffic::p2p), deadline);
    CHECK(got == wanted);
  };
  for (int i = 0; i < 2; ++i) {  // the first makes the connection
    sender.wait(sender.post_header(1, header, Traffic::p2p), deadline);
    receive(header);
  }
  const uint64_t before = packets();
  const auto first = sender.post_header(1, header, Traffic::p2p);
  sender.wait(sender.post_send(1, payload, Traffic::p2p), deadline);
  sender.wait(first, deadline);
  receive(header);
  receive(payload);
  CHECK(packets() - before == 1, packets() - before, " packets");
}

TEST("the steps of two ranks come to share one connection") {
  Job job(2, 3600);
  const auto comms = job.communicators();
  const size_t before = connections().size();
  const Deadline deadline = Deadline::after(30);
  do threads::run(2, [&](int rank) { sum(*comms[size_t(rank)], 100); });
  while (connections().size() != before + 2 && !deadline.passed());
  CHECK(connections().size() == before + 2, connections().size() - before, " sockets");
}

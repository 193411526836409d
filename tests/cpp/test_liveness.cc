// Single transitions of the state machines. simulation/ runs them together.
#include <numeric>

#include "check.h"
#include "liveness/detector.h"
#include "liveness/overlay.h"
#include "liveness/reconnect.h"
#include "membership/agreement.h"

using namespace pycoll;
using namespace pycoll::liveness;

namespace {

// The detector of rank 0, whose neighbours are ranks 1 and 2.
struct Watcher {
  Watcher() {
    for (const int rank : {1, 2}) {
      handle(Detector::Monitored{rank, true});
      handle(Detector::SocketChanged{{rank}, SocketStatus::open});
    }
  }
  void handle(const auto& event) { detector.handle(event, now); }
  void pass(double seconds) {
    const double end = now + seconds;
    while ((now = std::min(end, detector.next_deadline())) < end) handle(Tick{});
  }
  void break_and_refuse(SocketStatus sentinel) {
    handle(Detector::SocketChanged{{1}, SocketStatus::reset});
    handle(Detector::SocketChanged{{1, ConnectionId::kSentinel}, sentinel});
    handle(Detector::DialFailed{1, DialError::refused, true});
  }
  PeerState state(int rank = 1) const { return detector.health(rank, now).state; }
  double silence() const { return detector.health(1, now).silence; }

  Detector detector{0, 5, {0.25, 300}};
  double now = 0;
};

}  // namespace

TEST("what a firewall or a proxy does is undone by a reply, however late") {
  for (const SocketStatus status : {SocketStatus::reset, SocketStatus::proxy_closed}) {
    Watcher watcher;
    watcher.break_and_refuse(status);
    watcher.pass(1000);
    CHECK(watcher.state() == (status == SocketStatus::reset ? PeerState::suspected : PeerState::unreachable));
    watcher.handle(Detector::Reply{1, Detector::Via::udp});
    CHECK(watcher.state() != PeerState::alive && watcher.state() != PeerState::reconnecting);
    watcher.handle(Detector::SocketChanged{{1}, SocketStatus::open});
    watcher.handle(Detector::Reply{1});
    CHECK(watcher.state() == PeerState::alive);
  }
}

TEST("a FIN and a refusal prove a death, unless the peer may have finished without this rank") {
  for (const double outage : {0.0, timers::kFaultTolerant}) {
    Watcher watcher;
    watcher.pass(outage);
    watcher.break_and_refuse(SocketStatus::closed);
    CHECK(watcher.state() == (outage > 0 ? PeerState::detached : PeerState::dead));
    CHECK(watcher.detector.has_proof_of_end(1) == (outage == 0));
  }
}

TEST("a reported death waits for the peer's last notes, and is kept for an unmet peer") {
  Watcher watcher;
  for (const int rank : {1, 3}) watcher.handle(Detector::EndReported{rank});
  CHECK(watcher.state() == PeerState::alive && watcher.detector.is_calm());
  watcher.handle(Detector::SocketChanged{{1}, SocketStatus::reset});
  watcher.handle(Detector::Awaited{3});
  CHECK(watcher.state() == PeerState::dead && watcher.state(3) == PeerState::dead);
}

TEST("a proven death is gossiped to the neighbours, but not to one that was excluded") {
  Watcher watcher;
  watcher.handle(Detector::Excluded{2});
  watcher.handle(Detector::EndReported{3});
  watcher.handle(Tick{});
  auto reports = watcher.detector.take_actions();
  std::erase_if(reports, [](const auto& action) { return action.kind != Detector::Action::Kind::report_ends; });
  CHECK(reports.size() == 1 && reports[0].rank == 1 && reports[0].ended == std::vector{3});
}

TEST("the time in which a process is paused does not count against its peers") {
  Watcher watcher;
  watcher.handle(Detector::Awaited{1});
  watcher.now += 100;
  watcher.handle(Tick{});
  CHECK(watcher.state() == PeerState::alive);
  watcher.pass(0.3);
  CHECK(watcher.state() == PeerState::suspected);
}

TEST("a peer that replies during slow handshakes is not suspected, but not for ever") {
  for (const Detector::Via via : {Detector::Via::udp, Detector::Via::relay}) {
    Watcher watcher;
    const auto ask_until = [&](double end) {
      while (watcher.now < end) {
        watcher.handle(Detector::Awaited{3});
        watcher.pass(0.2);
        watcher.handle(Detector::Reply{3, via, true});
      }
    };
    ask_until(timers::kWhileShakingHands - 1);
    CHECK(watcher.state(3) == PeerState::reconnecting);
    ask_until(timers::kWhileShakingHands + 1);
    CHECK(watcher.state(3) == PeerState::suspected);
  }
}

TEST("a peer that hangs during a slow handshake is suspected as soon as any other") {
  Watcher watcher;
  watcher.handle(Detector::Awaited{3});
  watcher.pass(0.2);
  watcher.handle(Detector::Reply{3, Detector::Via::relay, true});
  watcher.pass(0.2);
  watcher.handle(Detector::Awaited{3});
  watcher.pass(timers::kFaultTolerant + 0.01);
  CHECK(watcher.detector.health(3, watcher.now).silence >= timers::kFaultTolerant);
}

TEST("a peer is alive while its data arrive, and silent from the last of them") {
  Watcher watcher;
  watcher.handle(Detector::Awaited{1});
  while (watcher.now < 20) {
    watcher.pass(0.9 * timers::kSample);
    watcher.handle(Detector::Sampled{1, 0, watcher.now - 0.01});
    CHECK(watcher.state() == PeerState::alive);
  }
  watcher.pass(1);
  CHECK(watcher.state() == PeerState::suspected && watcher.silence() < 1.5, watcher.silence());
}

TEST("a reply gets twice the time that the queues have lately taken, and no more") {
  Watcher watcher;
  watcher.handle(Detector::Sampled{1, 5}), watcher.handle(Detector::Sampled{1, 0.1});
  watcher.handle(Detector::Awaited{1});
  watcher.pass(9.9);
  CHECK(watcher.state(1) == PeerState::alive && watcher.state(2) == PeerState::suspected);
  watcher.pass(0.2);
  CHECK(watcher.state() == PeerState::suspected && watcher.silence() > 10);
}

TEST("pings that wait in a queue are seldom repeated") {
  Watcher watcher;
  watcher.handle(Detector::Sampled{1, 5}), watcher.handle(Detector::Awaited{1});
  watcher.pass(9.9);
  const auto pings = std::ranges::count_if(watcher.detector.take_actions(), [](const Detector::Action& action) {
    return action.kind == Detector::Action::Kind::ping && action.rank == 1 && action.via == Detector::Via::tcp;
  });
  CHECK(pings == 4, pings);
}

TEST("a queue is forgotten after a while") {
  Watcher watcher;
  watcher.handle(Detector::Sampled{1, 5});
  while (watcher.now < timers::kQueueMemory) watcher.pass(0.1), watcher.handle(Detector::Reply{1, Detector::Via::tcp});
  watcher.handle(Detector::Awaited{1});
  watcher.pass(1);
  CHECK(watcher.state() == PeerState::suspected);
}

TEST("the acknowledgements and last data of a stopped peer's host do not shorten its silence") {
  Watcher watcher;
  watcher.handle(Detector::Awaited{1});
  watcher.pass(0.2);
  watcher.handle(Detector::Sampled{1, 1, watcher.now});
  for (int i = 0; i < 10; ++i) watcher.pass(timers::kSample), watcher.handle(Detector::Sampled{1, 1});
  CHECK(watcher.silence() == watcher.now, watcher.silence());
}

TEST("a peer whose replies were in a queue may have finished without this rank") {
  Watcher watcher;
  watcher.handle(Detector::Sampled{1, 10}), watcher.handle(Detector::Awaited{1});
  watcher.pass(timers::kFaultTolerant);
  watcher.break_and_refuse(SocketStatus::closed);
  CHECK(watcher.state() == PeerState::detached);
}

TEST("refused dials do not lengthen the timeout of the next") {
  Reconnect reconnect(1);
  reconnect.handle(Reconnect::Path{0, 1, 0, true}, 0);
  reconnect.handle(Reconnect::Created{{0}, Reconnect::Dialer::self}, 0);
  for (int second = 0; second < 10; ++second) {
    CHECK(reconnect.take_actions().at(0).timeout == timers::kFirstDial);
    reconnect.handle(Reconnect::DialFailed{{0}, second < 9 ? DialError::refused : DialError::unanswered}, second);
    reconnect.handle(Tick{}, second + 1);
  }
  CHECK(reconnect.take_actions().at(0).timeout == 2 * timers::kFirstDial);
}

TEST("queued handshakes postpone a second dial, but not for ever") {
  Reconnect reconnect(0);
  reconnect.handle(Reconnect::Path{1, 1, 0, true}, 0);
  reconnect.handle(Reconnect::Created{{1}, Reconnect::Dialer::peer}, 0);
  reconnect.handle(Reconnect::Congested{true}, 0);
  reconnect.handle(Tick{}, timers::kLongestDial / 2);
  CHECK(reconnect.take_actions().empty());
  reconnect.handle(Tick{}, timers::kLongestDial);
  CHECK(reconnect.take_actions().size() == 1);
}

TEST("a peer is not asked to dial back during a TLS handshake, but when that has failed") {
  const ConnectionId data{1, 2};
  Reconnect reconnect(0);
  reconnect.handle(Reconnect::Path{1, 1, 0, true}, 0);
  reconnect.handle(Reconnect::Created{data, Reconnect::Dialer::self}, 0);
  CHECK(reconnect.take_actions().at(0).kind == Reconnect::Action::Kind::dial);
  reconnect.handle(Reconnect::TlsStarted{data}, 0);
  reconnect.handle(Tick{}, 1);
  CHECK(reconnect.take_actions().empty());
  reconnect.handle(Reconnect::DialFailed{data, DialError::mute}, 2);
  CHECK(reconnect.take_actions().at(0).kind == Reconnect::Action::Kind::request_dial);
}

TEST("a job that grows rank by rank keeps few neighbours for each") {
  std::vector<int> present{0};
  std::vector<size_t> counts(256);
  for (int joining = 1; joining < 256; ++joining) {
    present.push_back(joining);
    std::vector<int> choosing;
    for (int rank = 0; rank < joining; ++rank)
      if (!new_neighbours(rank, present, joining).empty()) choosing.push_back(rank), ++counts[size_t(rank)];
    CHECK(new_neighbours(joining, present, joining) == choosing && !choosing.empty());
    counts[size_t(joining)] = choosing.size();
  }
  CHECK(std::ranges::max(counts) <= pattern::kFewRanks + 8);
}

TEST("after its deadline, a rank does not connect to all that are late") {
  struct : elastic::Agreement::Network {
    void send(int to, elastic::MembershipMessageKind, std::string) override { contacted.insert(to); }
    void listen_to(int) override {}
    bool has_sent(int) override { return true; }
    MemberLiveness look_at(int rank) override { return contacted.insert(rank), MemberLiveness{}; }
    std::vector<int> suspects() override { return {}; }
    std::set<int> contacted;
  } network;
  elastic::Agreement agreement(5, elastic::Weights(256, 1), 0);
  agreement.begin(network);
  agreement.expire();
  for (int second = 0; second < 5; ++second)
    agreement.update(network, second), agreement.report(second), agreement.post(network);
  CHECK(agreement.gives_up(4) && network.contacted.size() == 15, network.contacted.size());
}

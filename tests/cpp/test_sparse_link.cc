// Many ranks over TCP: connections only where they are needed, fewer descriptors than connections, news from neighbour
// to neighbour, and agreement by gossip.
#include <sys/resource.h>
#include <sys/socket.h>

#include <deque>
#include <filesystem>
#include <random>

#include "check.h"
#include "membership/gossip.h"
#include "membership/membership.h"
#include "membership/neighbours.h"
#include "tcp_job.h"

using namespace pycoll;
using tcp_job::Job, tcp_job::eventually;

namespace {

constexpr int kRanks = 20;
constexpr int kFar = 7;  // no neighbour of rank 0

size_t descriptors() {
  const std::filesystem::directory_iterator all("/proc/self/fd");
  return size_t(std::distance(begin(all), end(all)));
}

struct DescriptorLimit {
  explicit DescriptorLimit(size_t most) {
    getrlimit(RLIMIT_NOFILE, &before);
    const rlimit limit{std::min<rlim_t>(most, before.rlim_max), before.rlim_max};
    setrlimit(RLIMIT_NOFILE, &limit);
  }
  ~DescriptorLimit() { setrlimit(RLIMIT_NOFILE, &before); }
  rlimit before{};
};

void pass(Transport& self, int to, int from, int turn, size_t count = 1) {
  const std::vector<int> out(count, 1000 * turn + self.rank());
  std::vector<int> in(count);
  const auto sent = self.post_send(to, std::as_bytes(std::span(out)), Traffic::p2p);
  self.wait(self.post_recv(from, std::as_writable_bytes(std::span(in)), Traffic::p2p), Deadline::after(60));
  self.wait(sent, Deadline::after(60));
  PYCOLL_CHECK_AS(Error, in == std::vector<int>(count, 1000 * turn + from), "the message of rank ", from, " is wrong");
}

// The rank whose end the wait for `peer` reports.
int lost_while_waiting(Transport& self, int peer) {
  try {
    self.wait_until([] { return false; }, peer, Deadline::after(60));
  } catch (const PeerFailed& error) {
    return error.rank;
  }
  return -1;
}

std::string from_hex(const std::string& digits) {
  std::string bytes;
  for (size_t at = 0; at < digits.size(); at += 2) bytes += char(std::stoi(digits.substr(at, 2), nullptr, 16));
  return bytes;
}

// With a self-signed certificate of the Ed25519 key that is all zeros.
std::shared_ptr<tcp::TlsContext> tls_context() {
  const std::string certificate = from_hex(
      "3081cb307fa003020102020101300506032b6570300f310d300b06035504030c04746573743020170d3030303130313030303030"
      "305a180f39393939313233313030303030305a300f310d300b06035504030c0474657374302a300506032b65700321003b6a27bc"
      "ceb6a42d62a3a8d02a6f0d73653215771de243a63ac048a18b59da29300506032b6570034100f1cefafc1343146173aa759c4bf1"
      "295301b3ab59fc14d82646d5a56b739f0fe4103fc45ad826403c0d4351216a76ca6bcfd102d2138f3e58a7de4e13e88f5005");
  const std::string key = from_hex("302e020100300506032b657004220420") + std::string(32, 0);
  return std::make_shared<tcp::TlsContext>(tcp::Credentials{{{certificate}, {certificate}, {}}, key});
}

// It refuses calls until it listens.
tcp::Socket closed_port() {
  tcp::Socket socket = tcp::Socket::adopt(::socket(AF_INET, SOCK_STREAM, 0));
  const tcp::Address any("127.0.0.1", 0);
  PYCOLL_CHECK(::bind(socket.fd(), any.raw(), any.bytes()) == 0, "no port is free");
  return socket;
}

}  // namespace

TEST("ranks meet their neighbours at the start, and others when they have something for them") {
  const DescriptorLimit limit(1024);
  Job job(kRanks);
  const auto all = job.transports();
  const auto met_by_first = [&] {
    std::vector<int> met;
    for (int rank = 1; rank < kRanks; ++rank)
      if (job.links[0]->health(rank).is_in_touch()) met.push_back(rank);
    return met;
  };
  CHECK(met_by_first() == std::vector<int>({1, 2, 4, 8, 12, 16, 18, 19}));
  threads::run(2, [&](int i) { pass(*all[i ? kFar : 0], i ? 0 : kFar, i ? 0 : kFar, 0); });
  CHECK(met_by_first() == std::vector<int>({1, 2, 4, kFar, 8, 12, 16, 18, 19}));
}

TEST("a rank that cannot be called is asked by way of neighbours to call") {
  const tcp::Socket nobody = tcp::Socket::listen("127.0.0.1");
  Job job(kRanks, 60, [&](tcp::Place& place, int rank) {
    if (rank == kFar) place.port = nobody.own_address().port();
  });
  const auto all = job.transports();
  const int sent = 5;
  int got = 0;
  const auto ticket = all[0]->post_send(kFar, std::as_bytes(std::span(&sent, 1)), Traffic::p2p);
  all[0]->wait(ticket, Deadline::after(60));
  all[kFar]->wait(all[kFar]->post_recv(0, std::as_writable_bytes(std::span(&got, 1)), Traffic::p2p),
                  Deadline::after(60));
  CHECK(got == sent);
}

TEST("a rank is heard by way of neighbours during a slow TLS handshake, but not while no dial gets through") {
  constexpr int kBetween = 8;  // a neighbour of both
  for (const int slow_callee : {0, kFar}) {
    std::map<int, tcp::Socket> ports;
    for (int rank = 0; rank < kRanks; ++rank) ports.emplace(rank, closed_port());
    std::map<int, std::unique_ptr<TcpLink>> links;
    for (const int rank : {0, kFar, kBetween})
      links[rank] = std::make_unique<TcpLink>(tcp_job::kKey, rank, kRanks, liveness::Timeouts{0.25, 60},
                                              tcp_job::kLoopback, tls_context());
    for (const auto& [rank, link] : links) {
      std::vector<tcp::Place> places;
      for (const auto& [other, port] : ports) {
        const bool is_open = links.contains(other) && (rank == kBetween || other == kBetween);
        places.push_back({"here", tcp_job::kLoopback, is_open ? links[other]->port() : port.own_address().port()});
      }
      link->roster().connect(places);
    }
    const auto silence = [&] {
      links[kFar]->look_at(0, {});
      links[0]->look_at(kFar, {});
      return links[0]->health(kFar).silence;
    };
    CHECK(eventually([&] { return links[0]->health(kBetween).reached && links[kFar]->health(kBetween).reached; }));
    CHECK(eventually([&] { return silence() > 0.7; }));
    CHECK(::listen(ports.at(slow_callee).fd(), 64) == 0);  // Nobody answers the handshakes there.
    CHECK(eventually([&] { return silence() == 0; }), slow_callee);
    CHECK(!links[0]->health(kFar).reached);
  }
}

TEST("all pairs talk, again and again, with fewer descriptors than they have connections") {
  Job job(kRanks);
  const auto all = job.transports();
  // Those of neighbours stay: two for data, each with two ends. Other pairs would take six each, 660 in all.
  const size_t most = descriptors() + 2 * 2 * kRanks * 8 / 2 + 300;
  const DescriptorLimit limit(most);
  threads::run(kRanks, [&](int rank) {
    for (int turn = 0; turn < 3; ++turn)
      for (int hop = 1; hop < kRanks; ++hop)
        pass(*all[size_t(rank)], (rank + hop) % kRanks, (rank + kRanks - hop) % kRanks, turn, hop % 3 ? 1 : 50'000);
  });
  for (const auto& link : job.links) CHECK(link->is_calm() && !link->starved());
}

TEST("the end of a rank that was never met is found out, and all hear of it") {
  Job job(kRanks);
  auto all = job.transports();
  all[kFar].reset(), job.links[kFar].reset();
  CHECK(lost_while_waiting(*all[0], kFar) == kFar);
  for (const auto& each : all)
    if (each) CHECK(eventually([&] { return each->peers().failed(); }) && each->peers().failure()->rank == kFar);
  CHECK(!job.links[0]->health(kFar + 2).is_in_touch());
}

TEST("a wait for any rank ends at the death of one that it has never reached") {
  Job job(kRanks);
  auto all = job.transports();
  all[kFar].reset(), job.links[kFar].reset();
  CHECK(lost_while_waiting(*all[0], kAnySource) == kFar);
}

TEST("a wait for any rank goes on after one has finished that it has never reached") {
  Job job(kRanks);
  auto all = job.transports();
  all[kFar]->peers().leave();
  all[kFar].reset(), job.links[kFar].reset();
  all[0]->wait_until([&] { return all[0]->peers().has_left(kFar); }, kAnySource, Deadline::after(60));
  CHECK(!all[0]->peers().failed());
}

TEST("a leave notice counts although it comes before its receiver has made the group") {
  Job job(2);
  const auto earlier = job.transports();
  const std::vector<LinkAddress> addresses{{0, job.links[0]->new_inbox()}, {1, job.links[1]->new_inbox()}};
  const auto make = [&](int rank) {
    return std::make_shared<TcpTransport>(job.links[size_t(rank)], rank, threads::members(0, 2), addresses, nullptr,
                                          true);
  };
  make(1)->peers().leave();
  earlier[1]->peers().leave();  // Notes arrive in order.
  CHECK(eventually([&] { return earlier[0]->peers().has_left(1); }));
  CHECK(make(0)->peers().has_left(1));
}

TEST("survivors agree and gather without meeting all, also where a long run of ranks is lost") {
  const DescriptorLimit limit(8192);
  constexpr int kMany = 36;
  for (const int run : {1, 17}) {
    Job job(kMany);
    auto all = job.transports();
    std::vector<int> left;
    for (int rank = 0; rank < kMany; ++rank)
      if (rank < run)
        all[size_t(rank)].reset(), job.links[size_t(rank)].reset();
      else
        left.push_back(rank);
    std::vector<std::unique_ptr<elastic::Membership>> memberships;
    for (const int rank : left) memberships.push_back(std::make_unique<elastic::Membership>(all[size_t(rank)]));
    threads::run(int(left.size()), [&](int place) {
      elastic::Membership& own = *memberships[size_t(place)];
      own.agree(Deadline::after(60), 60);
      PYCOLL_CHECK_AS(Error, own.members() == left, "it goes on with ", own.members().size(), " ranks");
      const auto gathered = own.allgather(std::string(size_t(place), 'x'), Deadline::after(60));
      for (size_t i = 0; i < left.size(); ++i) PYCOLL_CHECK_AS(Error, gathered[i].size() == i, "part ", i, " is wrong");
    });
    if (run == 1) CHECK(!job.links[20]->health(30).is_in_touch());
  }
}

// Packets arrive in any order but that of their pair, and ranks die at any moment, with some of theirs still under way.
TEST("by gossip all survivors come to one decision, whoever dies meanwhile") {
  using namespace elastic;
  for (unsigned seed = 0; seed < (check::flag("PYCOLL_TEST_QUICK") ? 10 : 60); ++seed) {
    std::mt19937 random(seed);
    const int size = 17 + int(random() % 30);
    std::vector<Consensus> consensus;
    std::vector<Gossip> gossip;
    for (int rank = 0; rank < size; ++rank) {
      consensus.emplace_back(rank, Weights(size_t(size), 1)).begin();
      gossip.emplace_back(rank, size);
    }
    std::vector<std::map<int, std::deque<std::string>>> coming{size_t(size)};
    Ranks dead;
    const auto is_over = [&] {
      for (int rank = 0; rank < size; ++rank)
        if (!dead.contains(rank) && !consensus[size_t(rank)].members()) return false;
      return true;
    };
    for (int step = 0; !is_over(); ++step) {
      CHECK(step < 200'000, "seed ", seed, ": no decision");
      if (dead.size() < seed % 6 && random() % 300 == 0)
        dead.insert(int(random() % (random() % 2 ? 3 : unsigned(size))));
      const int rank = int(random() % unsigned(size));
      if (dead.contains(rank)) continue;
      Consensus& own = consensus[size_t(rank)];
      for (auto& [from, packets] : coming[size_t(rank)])
        for (; !packets.empty() && random() % 4; packets.pop_front())
          gossip[size_t(rank)].on_received(from, packets.front(), own);
      const Neighbours neighbours(rank, size, own.losses());
      for (const Ranks& some : {neighbours.above, neighbours.below})
        for (const int other : some)
          if (dead.contains(other) && random() % 2) own.find({other}, {0, RankBits(size)});
      gossip[size_t(rank)].collect(own);
      for (const int to : neighbours.above)
        if (gossip[size_t(rank)].has_news_for(to))
          coming[size_t(to)][rank].push_back(gossip[size_t(rank)].packet_for(to));
    }
    std::set<Ranks> decisions;
    for (int rank = 0; rank < size; ++rank) {
      if (dead.contains(rank)) continue;
      decisions.insert(*consensus[size_t(rank)].members());
      CHECK(consensus[size_t(rank)].members()->contains(rank), "seed ", seed, ": rank ", rank, " is left out");
    }
    CHECK(decisions.size() == 1, "seed ", seed);
  }
}

TEST("a rank that has decided passes no late messages on") {
  using namespace elastic;
  constexpr int kSize = 20;
  Consensus decided(0, Weights(kSize, 1)), late(1, Weights(kSize, 1));
  Gossip own(0, kSize), other(1, kSize);
  decided.on_received(2, {Message::Kind::decided, {}, {}, {0, 1, 2}, {}});
  own.collect(decided);
  own.packet_for(4);
  late.on_received(0, {Message::Kind::ask, {1, 0}, {}, {}, {}});
  other.collect(late);
  own.on_received(1, other.packet_for(0), decided);
  own.collect(decided);
  CHECK(!own.has_news_for(4));
  late.find({9}, {0, RankBits(kSize)});
  other.collect(late);
  own.on_received(1, other.packet_for(0), decided);
  own.collect(decided);
  CHECK(own.has_news_for(4));
}

TEST("a packet that is cut short or goes on is refused") {
  using namespace elastic;
  Consensus first(0, Weights(70, 1)), second(1, Weights(70, 1));
  Gossip sender(0, 70);
  first.begin(), sender.collect(first);
  const std::string packet = sender.packet_for(1);
  for (size_t bytes = 0; bytes <= packet.size() + 1; ++bytes) {
    bool refused = false;
    try {
      Gossip(1, 70).on_received(0, (packet + "x").substr(0, bytes), second);
    } catch (const TransportError&) {
      refused = true;
    }
    CHECK(refused == (bytes != packet.size()), bytes, " bytes");
  }
}

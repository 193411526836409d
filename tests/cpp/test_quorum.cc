// The parts of the agreement by themselves: which ranks are chosen, how long a rank waits, and what a message may hold.
#include <limits>
#include <random>

#include "check.h"
#include "membership/coding.h"
#include "membership/waiting.h"

using namespace pycoll;
using namespace pycoll::elastic;

namespace {

// misses(rank, other): whether the rank reports the other as silent.
Losses losses_of(int size, auto misses) {
  Losses losses;
  for (int rank = 0; rank < size; ++rank) {
    Report report{1, RankBits(size)};
    for (int other = 0; other < size; ++other)
      if (other != rank && misses(rank, other)) report.silent.insert(other);
    if (!report.silent.empty()) losses.reports[rank] = report;
  }
  return losses;
}

Ranks ranks_of(int size, auto is_in) {
  Ranks ranks;
  for (int rank = 0; rank < size; ++rank)
    if (is_in(rank)) ranks.insert(rank);
  return ranks;
}

bool is_quorum(const Ranks& group, const Losses& losses, const Weights& weights) {
  for (const int rank : group)
    for (const int other : group)
      if (losses.dead.contains(rank) || losses.misses(rank, other)) return false;
  int64_t lead = 0;
  for (size_t rank = 0; rank < weights.size(); ++rank) lead += weights[rank] * (group.contains(int(rank)) ? 1 : -1);
  return lead > 0 || (lead == 0 && group.contains(0)) || group.size() + losses.dead.size() == weights.size();
}

// Tries every set, those with the lowest ranks first.
Ranks best_quorum(const Losses& losses, const Weights& weights, std::optional<int> member) {
  const int size = int(weights.size());
  Ranks best;
  int64_t most = 0;
  for (int bits = (1 << size) - 1; bits > 0; --bits) {
    const Ranks group = ranks_of(size, [&](int rank) { return (bits >> (size - 1 - rank)) & 1; });
    int64_t weight = 0;
    for (const int rank : group) weight += weights[size_t(rank)];
    if (weight > most && (!member || group.contains(*member)) && is_quorum(group, losses, weights))
      best = group, most = weight;
  }
  return best;
}

// One rank of several, with a clock that the test sets.
struct Watcher {
  Watcher(int rank, int size, double healing) : consensus(rank, Weights(size_t(size), 1)), waiting(size, healing) {
    sights.resize(size_t(size));
    consensus.begin();
  }
  bool gives_up(double now) {
    waiting.update(consensus, sights, now);
    return waiting.gives_up(consensus, sights, now);
  }
  bool asks(double now) {
    consensus.take_multicasts();
    waiting.update(consensus, sights, now);
    for (const auto& [to, message] : consensus.take_multicasts())
      if (message.kind == Message::Kind::ask) return true;
    return false;
  }

  Consensus consensus;
  Waiting waiting;
  std::vector<MemberLiveness> sights;
};

MemberLiveness silent_for(double seconds) {
  return {.silent = true, .silence = seconds};
}

bool is_refused(const std::string& bytes, int size) {
  try {
    decode(bytes, size);
  } catch (const TransportError&) {
    return true;
  }
  return false;
}

}  // namespace

TEST("the heaviest quorum is found, and of several that with the lowest ranks") {
  std::mt19937 random(3);
  for (int i = 0; i < (kQuick ? 100 : 1500); ++i) {
    const int size = 1 + int(random() % 9);
    Weights weights(size_t(size), 1);
    if (i % 2)
      for (int64_t& weight : weights) weight += int64_t(random() % 4);
    const auto rarity = 2 + random() % 12;
    Losses losses = losses_of(size, [&](int, int) { return random() % rarity == 0; });
    losses.merge({ranks_of(size, [&](int) { return random() % 8 == 0; }), {}});
    for (const std::optional<int> member : {std::optional<int>(), std::optional(i % size)})
      CHECK(find_quorum(losses, weights, member) == best_quorum(losses, weights, member), "case ", i);
  }
}

TEST("quorums among a thousand ranks") {
  const int size = kQuick ? 200 : 1000;
  const Weights weights(size_t(size), 1);
  const auto chosen = [&](auto misses) { return find_quorum(losses_of(size, misses), weights); };
  const auto with_first = [](int rank) { return rank % 4 == 0 || rank % 4 == 3; };
  CHECK(chosen([&](int rank, int other) { return with_first(rank) != with_first(other); }) ==
        ranks_of(size, with_first));
  CHECK(chosen([](int rank, int other) { return rank % 3 != other % 3; }).empty());
  CHECK(chosen([](int rank, int) { return rank == 0; }) == ranks_of(size, [](int rank) { return rank > 0; }));
  CHECK(chosen([](int rank, int other) { return rank == (other ^ 1) && rank < 100; }) ==
        ranks_of(size, [](int rank) { return rank >= 100 || rank % 2 == 0; }));
  // What a lost minority has last reported is arbitrary, and two pairs of the majority are cut.
  std::mt19937 random(5);
  const int lost = 2 * size / 5;
  CHECK(chosen([&](int rank, int other) {
          return rank < lost ? random() % 2 == 0 : other < lost || (rank == (other ^ 1) && rank >= size - 4);
        }) == ranks_of(size, [&](int rank) { return rank >= lost && rank != size - 1 && rank != size - 3; }));
  // The search for the best would not end here.
  const Losses scattered = losses_of(size, [&](int, int) { return random() % unsigned(size) < 1 + (random() & 1); });
  CHECK(is_quorum(find_quorum(scattered, weights), scattered, weights));
}

TEST("a rank without a quorum waits until its silences have lasted") {
  Watcher rank(1, 3, 60);
  rank.sights = {silent_for(3), {}, silent_for(3)};
  CHECK(!rank.gives_up(0) && !rank.gives_up(50));
  rank.sights = {silent_for(61), {}, silent_for(59)};
  CHECK(!rank.gives_up(58));
  Watcher expired = rank;
  expired.waiting.expire();
  CHECK(expired.gives_up(58));
  rank.sights[2] = silent_for(std::numeric_limits<double>::infinity());
  CHECK(rank.gives_up(58));
}

TEST("what others report has to last too") {
  Watcher rank(0, 5, 60);
  rank.sights[3] = rank.sights[4] = silent_for(100);
  CHECK(!rank.gives_up(0));
  rank.consensus.on_received(1,
                             {{}, {}, {}, {}, losses_of(5, [](int one, int other) { return one == 1 && other == 2; })});
  CHECK(!rank.gives_up(10) && !rank.gives_up(69) && rank.gives_up(70));
}

TEST("without healing the verdict is quick, but a late survivor is waited for") {
  Watcher rank(1, 3, 0);
  rank.sights[0] = silent_for(1);
  CHECK(!rank.gives_up(0) && !rank.gives_up(100));
  Watcher expired = rank;
  expired.waiting.expire();
  rank.sights[2] = silent_for(1);
  for (Watcher* each : {&rank, &expired})
    CHECK(!each->gives_up(100) && !each->gives_up(100 + pycoll::liveness::timers::kNoQuorum / 2) &&
          each->gives_up(100 + pycoll::liveness::timers::kNoQuorum));
}

TEST("a rank gets a moment to withdraw a report that would exclude it") {
  Watcher rank(0, 4, 60);
  rank.consensus.defer_contested(true);
  Watcher uncontested = rank;
  uncontested.sights[2] = silent_for(3);
  CHECK(uncontested.asks(0));
  rank.consensus.on_received(2,
                             {{}, {}, {}, {}, losses_of(4, [](int one, int other) { return one == 2 && other % 2; })});
  CHECK(!rank.asks(0) && !rank.asks(pycoll::liveness::timers::kStaleReport / 2));
  CHECK(rank.asks(pycoll::liveness::timers::kStaleReport));
}

TEST("the first quorum after an outage waits a moment for the rest") {
  Watcher rank(0, 3, 60);
  rank.sights[2] = silent_for(3);
  CHECK(rank.asks(0));  // One that is lost holds nobody up.
  rank.sights[1] = silent_for(3);
  CHECK(!rank.asks(1));
  rank.sights[1] = {};
  CHECK(!rank.asks(10) && !rank.asks(10 + pycoll::liveness::timers::kHealing / 2));
  Watcher healed = rank, ended = rank;
  healed.sights[2] = {}, ended.sights[2] = {.dead = true};
  CHECK(healed.asks(10 + pycoll::liveness::timers::kHealing / 2) &&
        ended.asks(10 + pycoll::liveness::timers::kHealing / 2));
  CHECK(rank.asks(10 + pycoll::liveness::timers::kHealing));
}

TEST("a decision of the dead does not undo what the rest have accepted since") {
  Consensus rank(3, Weights(4, 1));
  const Losses losses{{0, 1}, {}};
  rank.on_received(2, {Message::Kind::ask, {1, 2}, {}, {}, losses});
  rank.on_received(2, {Message::Kind::offer, {1, 2}, {}, {2, 3}, losses});
  rank.on_received(0, {Message::Kind::decided, {}, {}, {0, 1}, {}});
  rank.on_received(2, {Message::Kind::decided, {}, {}, {2, 3}, losses});
  CHECK(rank.members() == Ranks({2, 3}));
}

TEST("messages are decoded as they were, and other bytes refused") {
  const int size = 70;
  Message sent{Message::Kind::promise, {3, 1}, {2, 0}, {0, 1}, {}};
  sent.losses = losses_of(size, [](int rank, int other) { return rank == 2 && other % 23 == 0; });
  sent.losses.dead = {5}, sent.losses.reports.at(2).overdue = true;
  const std::string bytes = encode(sent);
  const Message came = decode(bytes, size);
  CHECK(came.kind == sent.kind && came.ballot == sent.ballot && came.accepted == sent.accepted);
  CHECK(came.members == sent.members && came.losses.dead == sent.losses.dead);
  CHECK(came.losses.reports == sent.losses.reports);
  for (size_t length = 0; length < bytes.size(); ++length) CHECK(is_refused(bytes.substr(0, length), size), length);
  CHECK(is_refused(bytes + '\0', size) && is_refused(bytes, size - 1) && is_refused('\7' + bytes.substr(1), size));
  sent.losses.reports.at(2).silent.insert(2);
  CHECK(is_refused(encode(sent), size));
}

// Who goes on after failures: every order of events of three ranks, and many of more, with deaths and cut lines at
// every moment.
#include <deque>
#include <map>
#include <random>
#include <string>
#include <unordered_set>

#include "check.h"
#include "membership/consensus.h"

using namespace pycoll;
using elastic::Consensus, elastic::Losses, elastic::Message, elastic::Ranks;

namespace {

const bool kFull = check::flag("PYCOLL_TEST_FULL");  // a minute more

using Pair = std::pair<int, int>;

// ---- Bytes of a state, to know it again

template <class T>
concept Number = std::is_arithmetic_v<T> || std::is_enum_v<T>;

void put(std::string& to, Number auto value) {
  to.push_back(char(value));  // all are small here
}
void put(std::string& to, const elastic::Ballot& ballot) {
  put(to, ballot.round), put(to, ballot.rank);
}
void put(std::string& to, const Pair& pair) {
  put(to, pair.first), put(to, pair.second);
}
template <class T>
void put(std::string& to, const std::set<T>& set) {
  put(to, set.size());
  for (const T& each : set) put(to, each);
}
void put(std::string& to, const std::optional<Ranks>& ranks) {
  put(to, ranks.has_value());
  if (ranks) put(to, *ranks);
}
void put(std::string& to, const Losses& losses) {
  put(to, losses.dead), put(to, losses.silent);
}
void put(std::string& to, const Message& message) {
  put(to, message.kind), put(to, message.ballot), put(to, message.accepted), put(to, message.members);
  put(to, message.losses);
}

// ---- Ranks, the ways between them, and what may happen next

class World {
 public:
  World(int size, int deaths, int cuts, elastic::Weights weights = {})
      : size_(size), deaths_(deaths), cuts_(cuts), alive_(size_t(size), true) {
    weights.resize(size_t(size), 1);
    for (int rank = 0; rank < size; ++rank) ranks_.emplace_back(rank, weights);
    for (Consensus& rank : ranks_) rank.begin();
    send();
  }

  struct Event {
    enum Kind { deliver, hear_end, notice_silence, die, cut } kind;
    int from, to;
    bool is_fault() const { return kind == die || kind == cut; }
  };
  std::vector<Event> events() const {
    std::vector<Event> all;
    for (int from = 0; from < size_; ++from) {
      if (deaths_ && alive(from)) all.push_back({Event::die, from, from});
      for (int to = 0; to < size_; ++to) {
        if (from == to || !alive(to)) continue;
        const bool is_cut = cut_.contains(std::minmax(from, to)), told = told_.contains({from, to});
        const auto way = ways_.find({from, to});
        if (cuts_ && !is_cut && from < to && alive(from)) all.push_back({Event::cut, from, to});
        if (is_cut && !told) all.push_back({Event::notice_silence, from, to});
        if (!is_cut && !alive(from) && !told) all.push_back({Event::hear_end, from, to});
        if (!is_cut && !told && way != ways_.end()) all.push_back({Event::deliver, from, to});
      }
    }
    return all;
  }

  void let(Event event) {
    const Pair way{event.from, event.to};
    switch (event.kind) {
      case Event::die:
        --deaths_;
        alive_[size_t(event.from)] = false;
        break;
      case Event::cut:
        --cuts_;
        cut_.insert(std::minmax(event.from, event.to));
        ways_.erase(way), ways_.erase({event.to, event.from});
        break;
      case Event::hear_end:  // behind some of what it had sent
        told_.insert(way);
        ways_.erase(way);
        at(event.to).find_dead(event.from);
        break;
      case Event::notice_silence:
        told_.insert(way);
        at(event.to).find_silent(event.from);
        break;
      case Event::deliver: {
        std::deque<Message>& messages = ways_.at(way);
        const Message message = messages.front();
        messages.pop_front();
        if (messages.empty()) ways_.erase(way);
        at(event.to).hear(event.from, message);
      }
    }
    send();
  }

  // No two that live go on with different members.
  void check_agreement() const {
    const Ranks* first = nullptr;
    for (int rank = 0; rank < size_; ++rank) {
      const auto& members = ranks_[size_t(rank)].members();
      if (!alive(rank) || !members) continue;
      CHECK(!first || *first == *members, "ranks have decided otherwise");
      first = &*members;
    }
  }
  // Nothing more happens by itself: who can go on knows with whom.
  void check_end() const {
    Losses losses;
    for (int rank = 0; rank < size_; ++rank)
      if (!alive(rank)) losses.dead.insert(rank);
    losses.silent.insert(cut_.begin(), cut_.end());
    for (int rank = 0; rank < size_; ++rank) {
      const Consensus& each = ranks_[size_t(rank)];
      if (alive(rank)) CHECK(each.members() || each.is_cut_off(), "rank ", rank, " waits for ever");
    }
  }
  bool goes_on(int rank) const {
    const auto& members = ranks_[size_t(rank)].members();
    return alive(rank) && members && members->contains(rank);
  }
  bool alive(int rank) const { return alive_[size_t(rank)]; }

  std::string bytes() const {
    std::string all;
    for (const Consensus& rank : ranks_) std::apply([&](const auto&... part) { (put(all, part), ...); }, rank.state());
    for (const auto& [way, messages] : ways_) {
      put(all, way), put(all, messages.size());
      for (const Message& message : messages) put(all, message);
    }
    for (const bool alive : alive_) put(all, alive);
    put(all, cut_), put(all, told_), put(all, deaths_), put(all, cuts_);
    return all;
  }

 private:
  Consensus& at(int rank) { return ranks_[size_t(rank)]; }
  void send() {
    for (int rank = 0; rank < size_; ++rank)
      for (auto& [to, message] : at(rank).take_outgoing())
        if (alive(rank) && alive(to) && !cut_.contains(std::minmax(rank, to))) ways_[{rank, to}].push_back(message);
  }

  int size_, deaths_, cuts_;  // that may still come
  std::vector<Consensus> ranks_;
  std::vector<bool> alive_;
  std::map<Pair, std::deque<Message>> ways_;
  std::set<Pair> cut_, told_;  // told: (of whom, who)
};

// Every state that can be reached. Returns their number.
size_t explore(const World& start) {
  std::unordered_set<size_t> known;
  std::vector<World> open{start};
  while (!open.empty()) {
    const World world = std::move(open.back());
    open.pop_back();
    world.check_agreement();
    bool ends = true;
    for (const World::Event& event : world.events()) {
      ends &= event.is_fault();
      World next = world;
      next.let(event);
      if (known.insert(std::hash<std::string>{}(next.bytes())).second) open.push_back(std::move(next));
    }
    if (ends) world.check_end();
  }
  return known.size();
}

}  // namespace

TEST("every order of events of few ranks") {
  if (kQuick) return void(explore({3, 1, 1}));
  size_t states = 0;
  for (const auto& [size, deaths, cuts] : {std::array{2, 1, 1}, {3, 2, 2}}) states += explore({size, deaths, cuts});
  if (kFull)
    for (const auto& [size, deaths, cuts] : {std::array{4, 1, 0}, {4, 0, 1}}) states += explore({size, deaths, cuts});
  CHECK(states > 400'000, states);
}

TEST("random orders of more ranks, deaths and cut lines") {
  std::mt19937 random(7);
  const auto below = [&](size_t count) { return std::uniform_int_distribution<size_t>(0, count - 1)(random); };
  const int rounds = kQuick ? 200 : 10'000;
  int went_on = 0;
  for (int i = 0; i < rounds; ++i) {
    const int size = 4 + int(below(5));
    elastic::Weights weights(i % 2 ? size_t(size) : 0);
    for (int64_t& weight : weights) weight = 1 + int64_t(below(6));
    World world(size, int(below(4)), int(below(4)), weights);
    for (auto events = world.events(); !events.empty(); events = world.events()) {
      const World::Event& event = events[below(events.size())];
      if (event.is_fault() && below(4)) continue;  // they come now and then
      world.let(event);
      world.check_agreement();
    }
    world.check_end();
    for (int rank = 0; rank < size; ++rank) went_on += world.goes_on(rank);
  }
  CHECK(went_on > rounds, went_on);
}

TEST("who goes on") {
  const auto left = [](int size, const Ranks& dead, const std::vector<Pair>& cut, elastic::Weights weights = {}) {
    World world(size, size, size * size, std::move(weights));
    for (const int rank : dead) world.let({World::Event::die, rank, rank});
    for (const auto& [one, other] : cut) world.let({World::Event::cut, one, other});
    const auto happens = [](const World::Event& event) { return !event.is_fault(); };
    for (auto events = world.events();; events = world.events()) {
      const auto next = std::find_if(events.begin(), events.end(), happens);
      if (next == events.end()) break;
      world.let(*next);
    }
    Ranks members;
    for (int rank = 0; rank < size; ++rank)
      if (world.goes_on(rank)) members.insert(rank);
    return members;
  };
  const auto apart = [](const std::vector<Ranks>& parts) {
    std::vector<Pair> cut;
    for (const Ranks& part : parts)
      for (const Ranks& other : parts)
        for (const int one : part)
          for (const int two : other)
            if (&part != &other && one < two) cut.emplace_back(one, two);
    return cut;
  };
  CHECK(left(4, {2}, {}) == Ranks({0, 1, 3}));
  CHECK(left(4, {0, 1, 2}, {}) == Ranks({3}));
  CHECK(left(2, {}, {{0, 1}}) == Ranks({0}));  // of two halves, that with the lowest
  CHECK(left(4, {}, apart({{0, 1}, {2, 3}})) == Ranks({0, 1}));
  CHECK(left(5, {}, apart({{0, 1}, {2, 3, 4}})) == Ranks({2, 3, 4}));
  CHECK(left(5, {}, apart({{0, 1}, {2, 3}, {4}})) == Ranks());
  CHECK(left(2, {}, {{0, 1}}, {1, 2}) == Ranks({1}));
  CHECK(left(5, {}, apart({{0, 1, 2}, {3, 4}}), {1, 1, 1, 1, 3}) == Ranks({3, 4}));
  CHECK(left(3, {2}, {}, {1, 1, 9}) == Ranks({0, 1}));  // a witness that has died stops nobody
  // 0, 1 and 4 hear each other, but are no more than 0, 2 and 5.
  CHECK(left(7, {}, {{1, 2}, {1, 3}, {2, 3}, {4, 5}, {4, 6}, {5, 6}}) == Ranks());
}

int main(int argc, char** argv) {
  return check::run(argc, argv);
}

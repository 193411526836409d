// Who goes on after failures: every order of events of three ranks, and many of more, with deaths, late ranks, and cuts
// that begin and heal at every moment.
#include <algorithm>
#include <functional>
#include <memory>
#include <random>
#include <string>
#include <unordered_set>

#include "check.h"
#include "membership/waiting.h"

using namespace pycoll;
using elastic::Consensus, elastic::Losses, elastic::Message, elastic::Ranks, elastic::Waiting, elastic::Weights;

namespace {

const bool kFull = check::flag("PYCOLL_TEST_FULL");  // some minutes more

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
  put(to, losses.dead), put(to, losses.reports.size());
  for (const auto& [rank, report] : losses.reports)
    put(to, rank), put(to, report.version), put(to, report.silent.words()[0]), put(to, report.overdue);
}
void put(std::string& to, const Message& message) {
  put(to, message.kind), put(to, message.ballot), put(to, message.accepted), put(to, message.members);
  put(to, message.losses);
}

// ---- Ranks, the ways between them, and what may happen next

// How many of each may still happen.
struct Faults {
  int deaths = 0, cuts = 0, heals = 0, deadlines = 0;
};

class World {
 public:
  // Of up to 8 ranks. The late ones may come at any moment, or never.
  World(Weights weights, Faults faults, const Ranks& late = {})
      : size_(int(weights.size())), faults_(faults), ways_(size_t(size_ * size_)) {
    for (int rank = 0; rank < size_; ++rank) {
      Rank fresh{{rank, weights}, {size_, 0}, std::vector<elastic::MemberLiveness>(size_t(size_))};
      for (int other = 0; other < size_; ++other)
        if (!late.contains(other)) fresh.waiting.note_arrival(other);
      ranks_.push_back(std::make_shared<Rank>(std::move(fresh)));
    }
    for (const int rank : late) late_ |= bit(rank);
    for (int rank = 0; rank < size_; ++rank)
      if (!late.contains(rank)) change(rank).consensus.begin(), act(rank);
  }

  struct Event {
    // Those up to `release` happen sooner or later, and the others may never. cut: nothing passes from one rank to the
    // other. leak: a message passes in the other direction, which nobody can rely on.
    enum Kind { deliver, hear_end, notice, release, leak, come, expire, die, cut, heal } kind;
    int from, to;
    bool is_certain() const { return kind <= release; }
  };
  std::vector<Event> events() const {
    std::vector<Event> all;
    for (int to = 0; to < size_; ++to) {
      if (!alive(to)) continue;
      const bool looks = is_here(to) && !decision(to);
      if (faults_.deaths) all.push_back({Event::die, to, to});
      if (!is_here(to)) all.push_back({Event::come, to, to});
      if (looks && late_ && faults_.deadlines && !at(to).waiting.has_expired()) all.push_back({Event::expire, to, to});
      if (at(to).consensus.is_holding()) all.push_back({Event::release, to, to});
      for (int from = 0; from < size_; ++from) {
        if (from == to) continue;
        const elastic::MemberLiveness& sight = at(to).sights[size_t(from)];
        const bool apart = is_apart(from, to), blocked = cut_ & line(from, to);
        if (faults_.cuts && !apart && alive(from)) all.push_back({Event::cut, from, to});
        if (faults_.heals && blocked) all.push_back({Event::heal, from, to});
        if (!is_here(to) || sight.dead) continue;
        if (looks && !apart && !alive(from)) all.push_back({Event::hear_end, from, to});
        if (looks && sight.silent != apart) all.push_back({Event::notice, from, to});
        if (!blocked && !way(from, to).empty()) all.push_back({apart ? Event::leak : Event::deliver, from, to});
      }
    }
    return all;
  }

  void let(Event event) {
    const auto [kind, from, to] = event;
    auto& messages = ways_[size_t(from * size_ + to)];
    switch (kind) {
      case Event::die:
        --faults_.deaths, dead_ |= bit(to), late_ &= ~bit(to);
        for (int other = 0; other < size_; ++other) ways_[size_t(other * size_ + to)].clear();
        return;
      case Event::cut: --faults_.cuts, cut_ |= line(from, to), may_drop_ = true; return;
      case Event::heal: --faults_.heals, cut_ &= ~line(from, to); return;
      case Event::come:
        late_ &= ~bit(to);
        for (int other = 0; other < size_; ++other)
          if (other != to) send(to, other, Message{});  // which says nothing but that it has come
        change(to).consensus.begin();
        break;
      case Event::expire: --faults_.deadlines, may_drop_ = true, change(to).waiting.expire(); break;
      case Event::release: change(to).consensus.release(); break;
      case Event::hear_end:  // behind some of what it had sent
        messages.clear();
        change(to).sights[size_t(from)] = {.dead = true};
        break;
      case Event::notice: change(to).sights[size_t(from)].silent = is_apart(from, to); break;
      case Event::deliver:
      case Event::leak: {
        Rank& rank = change(to);
        rank.waiting.note_arrival(from);
        rank.consensus.on_received(from, messages.front()->message);
        messages.erase(messages.begin());
      }
    }
    act(to);
  }

  // No two that live know different decisions, and a decision is for ranks that may go on.
  void check_agreement() const {
    const Ranks* first = nullptr;
    for (int rank = 0; rank < size_; ++rank) {
      if (!alive(rank) || !decision(rank)) continue;
      CHECK(!first || *first == *decision(rank), "ranks have decided otherwise");
      first = &*decision(rank);
    }
    if (!first) return;
    unsigned members = 0;
    for (const int rank : *first) members |= bit(rank);
    CHECK(may_go_on(members, dead_), "too few go on");
    CHECK(may_drop_ || (members | dead_) == bit(size_) - 1, "a healthy rank is left out");
  }

  // Nothing more happens by itself. Every quorum knows the decision or waits for a late rank, and nobody in it gives
  // up, though no healing is waited for. All others know the decision or give up.
  void check_end() const {
    unsigned expired = 0, in_quorum = 0, must_know = 0;
    for (int rank = 0; rank < size_; ++rank)
      if (at(rank).waiting.has_expired()) expired |= bit(rank);
    for (unsigned group = 1; group < bit(size_); ++group) {
      if (!is_quorum(group)) continue;
      in_quorum |= group;
      if (!late_ || (!(group & late_) && (group & expired))) must_know |= group;
    }
    for (int rank = 0; rank < size_; ++rank) {
      if (!is_here(rank) || decision(rank)) continue;
      CHECK(!(must_know & bit(rank)), "rank ", rank, " is in a quorum that does not go on");
      if (!expired && (in_quorum & bit(rank))) CHECK(!gives_up(rank), "rank ", rank, " gives up too early");
      if (!late_) CHECK(gives_up(rank), "rank ", rank, " waits for ever");
    }
  }

  bool goes_on(int rank) const { return alive(rank) && decision(rank) && decision(rank)->contains(rank); }

  size_t hash() const {
    size_t all = 0;
    const auto add = [&](size_t value) { all = (all ^ value ^ (all >> 29)) * 0x9e3779b97f4a7c15 + 1; };
    for (int rank = 0; rank < size_; ++rank) add(alive(rank) ? at(rank).hash : 0);
    for (const auto& messages : ways_) {
      add(messages.size());
      for (const auto& sent : messages) add(sent->hash);
    }
    for (const int left : {faults_.deaths, faults_.cuts, faults_.heals, faults_.deadlines}) add(size_t(left));
    add(dead_), add(late_), add(cut_), add(may_drop_);
    return all;
  }

 private:
  // Worlds share the ranks and messages in which they do not differ.
  struct Rank {
    Consensus consensus;
    Waiting waiting;
    std::vector<elastic::MemberLiveness> sights;
    size_t hash = 0;
  };
  struct Sent {
    Message message;
    size_t hash;
  };

  static unsigned bit(int rank) { return 1u << rank; }
  static uint64_t line(int from, int to) { return uint64_t(1) << (8 * from + to); }
  const Rank& at(int rank) const { return *ranks_[size_t(rank)]; }
  Rank& change(int rank) {
    std::shared_ptr<Rank>& shared = ranks_[size_t(rank)];
    if (shared.use_count() > 1) shared = std::make_shared<Rank>(*shared);
    return *shared;
  }
  const std::vector<std::shared_ptr<const Sent>>& way(int from, int to) const {
    return ways_[size_t(from * size_ + to)];
  }
  const std::optional<Ranks>& decision(int rank) const { return at(rank).consensus.members(); }
  bool alive(int rank) const { return !(dead_ & bit(rank)); }
  bool is_here(int rank) const { return !((dead_ | late_) & bit(rank)); }
  bool is_apart(int one, int other) const { return cut_ & (line(one, other) | line(other, one)); }

  bool may_go_on(unsigned group, unsigned dead) const {
    int64_t lead = 0;
    for (int rank = 0; rank < size_; ++rank)
      lead += at(0).consensus.weights()[size_t(rank)] * (group & bit(rank) ? 1 : -1);
    return lead > 0 || (lead == 0 && (group & 1)) || (group | dead) == bit(size_) - 1;
  }
  bool is_quorum(unsigned group) const {
    for (int rank = 0; rank < size_; ++rank)
      if ((group & bit(rank)) && (!alive(rank) || (group & (cut_ >> (8 * rank))))) return false;
    unsigned known = 0;  // A death behind a cut is no more than a silence.
    for (int rank = 0; rank < size_; ++rank)
      if (group & bit(rank))
        for (const int dead : at(rank).consensus.losses().dead) known |= bit(dead);
    return may_go_on(group, known);
  }
  bool gives_up(int rank) const { return at(rank).waiting.gives_up(at(rank).consensus, at(rank).sights, 1000); }

  // As in Membership, a rank that knows the decision still answers, but looks no more.
  void act(int from) {
    Rank& rank = change(from);
    if (!decision(from)) rank.waiting.update(rank.consensus, rank.sights, 0);
    for (const auto& each : rank.consensus.take_multicasts())
      each.to.each([&](int to) { send(from, to, each.message); });
    std::string bytes;
    put(bytes, rank.waiting.has_expired());
    for (const elastic::MemberLiveness& sight : rank.sights)
      put(bytes, sight.dead), put(bytes, sight.silent && !decision(from));
    if (decision(from)) {
      put(bytes, decision(from)), put(bytes, rank.consensus.losses());
    } else {
      put(bytes, rank.waiting.came().words()[0]);
      std::apply([&](const auto&... part) { (put(bytes, part), ...); }, rank.consensus.state());
    }
    rank.hash = std::hash<std::string>{}(bytes);
    for (int other = 0; other < size_; ++other)
      std::erase_if(ways_[size_t(other * size_ + from)],
                    [&](const auto& sent) { return is_idle(other, from, sent->message); });
  }
  // True of a message that changes nothing whenever it arrives. Leaving these out saves most states.
  bool is_idle(int from, int to, const Message& message) const {
    if (!decision(to) && (message.kind != Message::Kind::losses || !at(to).waiting.came().contains(from))) return false;
    if (message.kind == Message::Kind::ask || message.kind == Message::Kind::offer) return false;
    return !Losses(at(to).consensus.losses()).merge(message.losses);
  }
  void send(int from, int to, Message message) {
    if (!alive(to) || is_idle(from, to, message)) return;
    std::string bytes;
    put(bytes, message);
    ways_[size_t(from * size_ + to)].push_back(
        std::make_shared<const Sent>(Sent{std::move(message), std::hash<std::string>{}(bytes)}));
  }

  int size_;
  Faults faults_;
  std::vector<std::shared_ptr<Rank>> ranks_;
  std::vector<std::vector<std::shared_ptr<const Sent>>> ways_;
  unsigned dead_ = 0, late_ = 0;
  uint64_t cut_ = 0;
  bool may_drop_ = false;  // there was a reason to leave out a live rank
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
      ends &= !event.is_certain();
      World next = world;
      next.let(event);
      if (known.insert(next.hash()).second) open.push_back(std::move(next));
    }
    if (ends) world.check_end();
  }
  return known.size();
}

}  // namespace

TEST("every order of events of few ranks") {
  const Weights two{1, 1}, three{1, 1, 1}, four{1, 1, 1, 1};
  size_t states = explore({two, {1, 2, 2, 1}, {1}}) + explore({three, {.deaths = 2}});
  if (kQuick) return void(explore({three, {.cuts = 1}}));
  states += explore({three, {.deaths = 2, .cuts = 1}}) + explore({three, {.cuts = 1, .heals = 1}});
  states += explore({three, {.deadlines = 1}, {0}}) + explore({four, {.deaths = 1}});
  for (const int late : {0, 1, 2}) states += explore({three, {.cuts = 1}, {late}});
  if (kFull) {
    states += explore({three, {.cuts = 2}}) + explore({{1, 1, 2}, {.cuts = 2}});
    states += explore({three, {.deaths = 1, .cuts = 1, .heals = 1}}) + explore({four, {.deaths = 2}});
    states += explore({three, {.deaths = 1, .deadlines = 1}, {0}});
    states += explore({three, {.cuts = 1, .deadlines = 1}, {0}});
  }
  CHECK(states > 300'000, states);
}

TEST("random orders of more ranks and faults") {
  std::mt19937 random(7);
  const auto below = [&](size_t count) { return std::uniform_int_distribution<size_t>(0, count - 1)(random); };
  const int rounds = kQuick ? 100 : kFull ? 50'000 : 3'000;
  int went_on = 0;
  for (int i = 0; i < rounds; ++i) {
    const size_t size = i % 3 ? 4 + below(2) : 4 + below(5);
    Weights weights(size, 1);
    if (i % 2)
      for (int64_t& weight : weights) weight += int64_t(below(6));
    Ranks late;
    for (size_t left = below(3); left > 0; --left) late.insert(int(below(size)));
    World world(weights, {int(below(4)), int(below(9)), int(below(6)), int(below(2))}, late);
    const size_t calm = 1 + below(30);  // Faults come in a burst, or now and then.
    for (auto events = world.events(); !events.empty(); events = world.events()) {
      const auto faults = std::partition(events.begin(), events.end(), std::mem_fn(&World::Event::is_certain));
      const size_t certain = size_t(faults - events.begin());
      if (!certain) world.check_end();
      world.let(events[below(certain && below(calm) ? certain : events.size())]);
      world.check_agreement();
    }
    world.check_end();
    for (int rank = 0; rank < int(size); ++rank) went_on += world.goes_on(rank);
  }
  CHECK(went_on > rounds, went_on);
}

TEST("who goes on") {
  const auto left = [](int size, const Ranks& dead, const std::vector<Pair>& cut, Weights weights = {}) {
    weights.resize(size_t(size), 1);
    World world(std::move(weights), {size, size * size});
    for (const int rank : dead) world.let({World::Event::die, rank, rank});
    for (const auto& [one, other] : cut) world.let({World::Event::cut, one, other});
    const auto happens = [](const World::Event& event) { return event.is_certain(); };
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
  CHECK(left(4, {}, apart({{0, 3}, {1, 2}})) == Ranks({0, 3}));
  CHECK(left(3, {}, apart({{0}, {1, 2}})) == Ranks({1, 2}));
  // No more than three hear each other.
  CHECK(left(7, {}, {{1, 2}, {1, 3}, {2, 3}, {4, 5}, {4, 6}, {5, 6}}) == Ranks());
}

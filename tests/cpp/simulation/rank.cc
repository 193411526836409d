#include "rank.h"

#include <algorithm>
#include <numeric>

#include "pattern/dissemination.h"

namespace simulation {
namespace {

constexpr liveness::Timeouts kDefaults{0.25, 300};
constexpr double kCheck = 0.05;  // seconds between two checks of a wait
constexpr int kMostRounds = 16;

GroupView view_of(const Scenario& scenario, const std::vector<int>& ranks, int own) {
  std::vector<GroupView::Member> members;
  for (const int rank : ranks)
    members.push_back({int(scenario.weights[size_t(rank)]), scenario.layout.is_near(rank, ranks[size_t(own)])});
  GroupView view(own, members, int(ranks.size()) > scenario.few ? GroupView::Links::sparse : GroupView::Links::full,
                 kDefaults.failure);
  if (scenario.continues) view.handle(GroupView::TimeoutChanged{liveness::timers::kFaultTolerant, true}, 0);
  return view;
}

}  // namespace

Rank::Group::Group(Rank& owner, std::vector<int> ranks)
    : owner(owner),
      generation(int(owner.groups_.size())),
      members(std::move(ranks)),
      own(place_of(owner.rank_)),
      view(view_of(owner.world_.scenario, members, own)) {}

int Rank::Group::place_of(int rank) const {
  const auto found = std::ranges::lower_bound(members, rank);
  return found != members.end() && *found == rank ? int(found - members.begin()) : -1;
}

void Rank::Group::send(int to, MembershipMessageKind kind, std::string bytes) {
  owner.link_.send(
      members[size_t(to)], Link::Traffic::membership,
      {Message::Kind::letter, generation, int(kind), std::make_shared<const std::string>(std::move(bytes))});
}

void Rank::Group::listen_to(int place) {
  owner.listens_to_[size_t(members[size_t(place)])] = true;
}

// As in the product, all agreements use the first group's view.
liveness::MemberLiveness Rank::Group::look_at(int place) {
  const int rank = members[size_t(place)];
  return owner.groups_.front().view.sight(rank, owner.link_.look_at(rank));
}

std::vector<int> Rank::Group::suspects() {
  std::vector<int> places;
  for (const int rank : owner.link_.detector().met())
    if (owner.health(rank).state >= liveness::PeerState::suspected && place_of(rank) >= 0 &&
        !owner.world_.scenario.layout.is_near(rank, owner.rank_))
      places.push_back(place_of(rank));
  return places;
}

Rank::Rank(const World& world, int rank)
    : world_(world),
      rank_(rank),
      link_(world.clock, world.network, *this, rank, kDefaults),
      listens_to_(size_t(world.scenario.layout.ranks)) {
  std::vector<int> all(listens_to_.size());
  std::iota(all.begin(), all.end(), 0);
  groups_.emplace_back(*this, all);
  world.network.start(rank, *this);
  link_.connect(world.scenario.few);
  run();
}

// ---- The process

void Rank::start() {
  compute();
  run();
}

void Rank::resume() {
  if (--pauses_ > 0 || !is_alive()) return;
  link_.tick();  // The worst order: its timers run before it has read anything.
  for (const int socket : std::exchange(ready_sockets_, {})) link_.on_socket(socket);
  for (const auto& [from, message] : std::exchange(datagrams_, {})) link_.on_datagram(from, message);
  world_.network.open_windows(rank_);
  run();
}

void Rank::on_socket(int socket) {
  if (pauses_) return ready_sockets_.push_back(socket);
  link_.on_socket(socket);
  run();
}

void Rank::on_datagram(int from, const Message& message) {
  if (pauses_) return datagrams_.push_back({from, message});
  link_.on_datagram(from, message);
  run();
}

void Rank::fire(int) {
  if (alarm_ != world_.clock.now()) return;
  alarm_ = kNever;
  if (!is_running()) return;
  link_.tick();
  run();
}

void Rank::run() {
  const double now = world_.clock.now();
  if (std::exchange(has_news_, false) || now >= std::min(due_, post_due_)) {
    if (stage_ == Stage::computing && now >= due_) {
      stage_ = Stage::waiting;
      began_ = now;
      world_.network.open_windows(rank_);
      send_round();
    }
    if (stage_ == Stage::waiting) communicate();
    if (stage_ == Stage::agreeing) agree();
  }
  if (const double next = std::max(now, std::min({due_, post_due_, link_.next_deadline()})); next < alarm_)
    world_.clock.at(alarm_ = next, *this);
}

void Rank::on_health(int peer) {
  world_.observer.on_health(*this, peer);
  if (stage_ == Stage::waiting && health(peer).is_lost()) due_ = world_.clock.now();
}

void Rank::on_message(int from, const Message& message) {
  using Kind = Message::Kind;
  const double now = world_.clock.now();
  has_news_ = true;
  is_excluded_ |= message.kind == Kind::excluded;
  if (message.kind == Kind::letter) return letters_.push_back({from, message});
  if (message.a > generation()) return early_.push_back({from, message});
  Group& group = groups_[size_t(message.a)];
  const int place = group.place_of(from);
  if (place < 0) return;
  switch (message.kind) {
    case Kind::excluded:
    case Kind::failure: return fail(group);
    case Kind::left: return group.view.handle(GroupView::Answered{place, GroupView::Departure(message.b)}, now);
    case Kind::question:
      if (group.has_failed) return link_.send(from, Link::Traffic::control, {Kind::failure, message.a});
      return link_.send(from, Link::Traffic::control,
                        {Kind::status, message.a, group.step + (stage_ == Stage::waiting)});
    case Kind::status: return group.view.handle(GroupView::Answered{place, {}, uint32_t(message.b)}, now);
    default: group.arrived.insert(message.b);
  }
}

void Rank::exit(const char* why) {
  for (const int peer : std::vector(link_.detector().met())) {
    if (health(peer).is_silent()) link_.give_up(peer);
    for (const Group& group : groups_)
      link_.send(peer, Link::Traffic::control,
                 {Message::Kind::left, group.generation, 1 + link_.detector().is_excluded(peer)});
  }
  link_.say_goodbye();
  world_.network.exit(rank_);
  world_.observer.on_exit(*this, why);
}

// ---- Steps

void Rank::compute() {
  stage_ = Stage::computing;
  due_ = world_.clock.now() + world_.random.between(0, Scenario::kLongestCompute);
}

// To the partner of this round.
int Rank::distance() const {
  const Group& group = groups_.back();
  return group.round > 0 ? 1 << (group.round - 1) : 1 + Random{uint64_t(group.step)}.below(group.size() - 1);
}

void Rank::send_round() {
  const Group& group = groups_.back();
  due_ = world_.clock.now() + kCheck;
  if (group.size() == 1) return;
  link_.send(group.members[size_t((group.own + distance()) % group.size())], Link::Traffic::data,
             {group.round ? Message::Kind::data : Message::Kind::bulk, group.generation,
              group.step * kMostRounds + group.round});
}

void Rank::communicate() {
  Group& group = groups_.back();
  if (group.step == 0) hear_letters();  // The product answers late letters only while it makes the next group.
  while (group.size() == 1 || group.arrived.erase(group.step * kMostRounds + group.round)) {
    if (++group.round > pycoll::pattern::Dissemination{0, group.size()}.rounds()) {
      ++group.step, group.round = 0;
      world_.observer.on_step(*this, began_);
      return compute();
    }
    send_round();
  }
  if (world_.clock.now() >= due_) check_wait((group.own + group.size() - distance()) % group.size());
  if (group.has_failed) recover();
}

void Rank::check_wait(int awaited) {
  using Kind = GroupView::Action::Kind;
  Group& group = groups_.back();
  const double now = world_.clock.now();
  const int peer = group.members[size_t(awaited)];
  const auto ask = [&](int rank) {
    link_.send(rank, Link::Traffic::control, {Message::Kind::question, group.generation});
  };
  due_ = now + kCheck;
  const auto look_at = [&](int rank) {
    if (!link_.look_at(rank).is_silent() && world_.random.chance(kCheck / liveness::timers::kQuestion)) ask(rank);
  };
  look_at(peer);
  if (world_.scenario.layout.is_near(peer, rank_) && !world_.network.is_alive(peer)) return fail(group);
  std::vector<GroupView::Observation> observations;
  GroupView::Collective collective{uint32_t(group.step + 1), false, false};
  if (!link_.detector().is_calm())
    for (const int rank : link_.detector().met())
      if (const int place = group.place_of(rank); place >= 0) {
        observations.push_back({place, health(rank)});
        collective.has_straggler |= group.view.started(place).value_or(collective.number) < collective.number;
      }
  std::ranges::sort(observations, {}, &GroupView::Observation::member);
  group.view.handle(GroupView::Waiting{{&awaited, 1}, false, collective, observations}, now);
  for (const GroupView::Action& action : group.view.take_actions()) {
    if (action.kind >= Kind::fail_dead) {
      world_.clock.log("rank ", rank_, " blames rank ", group.members[size_t(action.member)]);
      return fail(group);
    }
    if (action.kind == Kind::probe) look_at(group.members[size_t(action.member)]);
    for (size_t i = 0; action.kind == Kind::ask_all && i < observations.size(); ++i) {
      group.view.forget_started(observations[i].member);
      ask(group.members[size_t(observations[i].member)]);
    }
  }
}

// ---- Recovery

void Rank::fail(Group& group) {
  if (std::exchange(group.has_failed, true)) return;
  for (int distance = 1; distance < group.size(); distance += group.is_sparse() ? distance : 1)
    link_.send(group.members[size_t((group.own + distance) % group.size())], Link::Traffic::control,
               {Message::Kind::failure, group.generation});
}

void Rank::recover() {
  if (!world_.scenario.continues) return exit("PeerFailed");
  Group& group = groups_.back();
  world_.clock.log("rank ", rank_, " recovers");
  pycoll::elastic::Weights weights;
  for (const int rank : group.members) weights.push_back(world_.scenario.weights[size_t(rank)]);
  group.agreement.emplace(group.own, weights, kDefaults.failure, world_.scenario.few).begin(group);
  stage_ = Stage::agreeing;
  due_ = world_.clock.now();
}

void Rank::hear_letters() {
  for (auto& [from, letter] : std::exchange(letters_, {})) {
    if (letter.a > generation() || !groups_[size_t(letter.a)].agreement || !listens_to_[size_t(from)]) {
      letters_.push_back({from, std::move(letter)});
    } else if (Group& group = groups_[size_t(letter.a)]; letter.a >= generation() - 1 && group.place_of(from) >= 0) {
      group.agreement->on_received(group, group.place_of(from), MembershipMessageKind(letter.b), *letter.bytes,
                                   world_.clock.now());
      if (letter.a < generation()) group.agreement->post(group);
    }
  }
}

void Rank::agree() {
  Group& group = groups_.back();
  Agreement& agreement = *group.agreement;
  const auto& decision = agreement.consensus().members();
  const double now = world_.clock.now();
  hear_letters();
  if (is_excluded_) return exit("PartitionLost: excluded");
  if (!decision && now >= due_) {
    due_ = now + std::max(kCheck, agreement.poll_interval());
    agreement.update(group, now);
    agreement.report(now);
    if (!decision && agreement.gives_up(now)) return exit("PartitionLost: no quorum");
  }
  if (decision || post_due_ == kNever || now >= post_due_)
    post_due_ = agreement.post(group) ? now + liveness::timers::kBatchPerMember * group.size() : kNever;
  if (!decision) return;
  if (!decision->contains(group.own)) return exit("PartitionLost: excluded");
  std::vector<int> next;
  for (int place = 0; place < group.size(); ++place) {
    const int rank = group.members[size_t(place)];
    if (decision->contains(place)) next.push_back(rank);
    if (decision->contains(place) || agreement.consensus().losses().dead.contains(place)) continue;
    link_.give_up(rank);
    if (health(rank).is_in_touch())
      link_.send(rank, Link::Traffic::control, {Message::Kind::excluded, group.generation});
  }
  groups_.emplace_back(*this, next);
  world_.observer.on_generation(*this);
  stage_ = Stage::computing;
  due_ = now;
  for (const auto& [from, message] : std::exchange(early_, {})) on_message(from, message);
}

}  // namespace simulation

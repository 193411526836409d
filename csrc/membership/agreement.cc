#include "membership/agreement.h"

#include <algorithm>

#include "membership/coding.h"
#include "membership/neighbours.h"

namespace pycoll::elastic {

Agreement::Agreement(int rank, Weights weights, double healing, int few)
    : consensus_(rank, weights), waiting_(int(weights.size()), healing), sights_(weights.size()) {
  consensus_.defer_contested(true);
  if (size() > few) gossip_.emplace(rank, size());
}

void Agreement::begin(Network& network) {
  for (int rank = 0; !gossip_ && rank < size(); ++rank) {
    if (rank == consensus_.rank()) continue;
    network.listen_to(rank);
    network.send(rank, MembershipMessageKind::came, "");
  }
  consensus_.begin();
  post(network);
}

void Agreement::on_received(Network& network, int from, MembershipMessageKind kind, const std::string& bytes,
                            double now) {
  waiting_.note_arrival(from);
  // An answer that still called the sender silent would make a rank that has just woken up go on without this one.
  if (MemberLiveness& sight = sights_[size_t(from)]; sight.silent && !consensus_.members())
    if (const MemberLiveness fresh = network.look_at(from); !fresh.silent && !fresh.dead) {
      sight = {};
      report(now);
    }
  if (kind == MembershipMessageKind::consensus) consensus_.on_received(from, decode(bytes, size()));
  if (kind != MembershipMessageKind::gossip || !gossip_) return;
  senders_.insert(from);
  gossip_->on_received(from, bytes, consensus_);
  waiting_.note_arrivals(gossip_->came());
}

// Before the decision it sends one packet, to the neighbours in turn, so that the next one has the news of the meantime
// too. Packets are not piled up for a neighbour that does not take them.
bool Agreement::post(Network& network) {
  if (!gossip_) {
    for (const Multicast& each : consensus_.take_multicasts())
      each.to.each(
          [&, bytes = encode(each.message)](int to) { network.send(to, MembershipMessageKind::consensus, bytes); });
    return false;
  }
  gossip_->collect(consensus_);
  Neighbours neighbours(consensus_.rank(), size(), consensus_.losses());
  // Where links are cut, a decision may find no way but the one by which the votes came.
  if (consensus_.members() && !consensus_.losses().reports.empty()) detours_.insert(senders_.begin(), senders_.end());
  neighbours.above.insert(detours_.begin(), detours_.end());
  for (const int rank : neighbours.below) network.listen_to(rank);
  for (size_t i = 0; i < neighbours.above.size(); ++i) {
    const auto next = neighbours.above.upper_bound(turn_);
    turn_ = next == neighbours.above.end() ? *neighbours.above.begin() : *next;
    if (consensus_.losses().dead.contains(turn_) || !gossip_->has_news_for(turn_)) continue;
    if (!consensus_.members() && !network.has_sent(turn_)) continue;
    network.send(turn_, MembershipMessageKind::gossip, gossip_->packet_for(turn_));
    if (!consensus_.members()) return true;
  }
  return false;
}

void Agreement::update(Network& network, double now) {
  if (gossip_) find_detours(network, now);
  RankBits ranks = worth_a_look(now);
  // The cut that has failed the group may lie between two ranks that are no neighbours.
  if (gossip_)
    for (const int rank : network.suspects()) ranks.insert(rank);
  std::ranges::fill(sights_, MemberLiveness{});
  ranks.each([&](int rank) {
    if (rank != consensus_.rank()) sights_[size_t(rank)] = network.look_at(rank);
  });
}

// Cut links can disconnect the neighbours of a quorum whose ranks all reach each other. If no decision comes soon, a
// rank therefore also gossips with the next rank that it hears, with the next survivor, and with all who write to it.
// Connected ranks then know the same losses, and so form one ring of the same survivors.
void Agreement::find_detours(Network& network, double now) {
  const Losses& losses = consensus_.losses();
  if (!losses.reports.empty()) first_report_ = std::min(first_report_, now);
  if (now - first_report_ <= liveness::timers::kHearsay) return;
  const int self = consensus_.rank();
  for (int rank = 0; detours_.empty() && rank < size(); ++rank) network.listen_to(rank);
  detours_ = senders_;
  const auto add_next = [&](const auto& is_fit) {
    for (int rank = (self + 1) % size(); rank != self; rank = (rank + 1) % size())
      if (is_fit(rank)) return void(detours_.insert(rank));
  };
  add_next([&](int rank) { return !losses.dead.contains(rank) && !losses.misses(self, rank); });
  add_next([&](int rank) { return consensus_.survivors().contains(rank); });
}

// Returns the ranks to probe, which are few because each may take a connection. Every rank is some other's neighbour,
// and gossip tells the rest. Ranks that have missed the deadline are reported anyway, so only their neighbours probe
// them.
RankBits Agreement::worth_a_look(double now) {
  RankBits ranks(size());
  if (!gossip_) {
    for (int rank = 0; rank < size(); ++rank) ranks.insert(rank);
    return ranks;
  }
  const Neighbours neighbours(consensus_.rank(), size(), consensus_.losses());
  hearsay_ = neighbours.reported.empty() ? liveness::kNever : std::min(hearsay_, now);
  for (const int rank : neighbours.ahead) ranks.insert(rank);
  neighbours.reported.each([&](int rank) {
    if (now - hearsay_ > liveness::timers::kHearsay || sights_[size_t(rank)].silent) ranks.insert(rank);
  });
  ranks = ranks.without(waiting_.too_late(consensus_, sights_));
  for (const Ranks* some : {&neighbours.above, &neighbours.below, &std::as_const(detours_)})
    for (const int rank : *some) ranks.insert(rank);
  return ranks;
}

double Agreement::poll_interval() const {
  return std::max(liveness::timers::kPoll, liveness::timers::kPollPerMember * size());
}

}  // namespace pycoll::elastic

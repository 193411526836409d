#include "membership/gossip.h"

#include <algorithm>

#include "membership/coding.h"

namespace pycoll::elastic {
namespace {

// The index of a decision. It is a rank's last message and goes to all, so all ranks' decisions share one entry.
constexpr uint32_t kLastWord = UINT32_MAX;

}  // namespace

Gossip::Gossip(int rank, int size) : rank_(rank), size_(size), came_(size) {
  came_.insert(rank);
}

// Returns the senders that are new.
RankBits Gossip::add(const Key& key, const RankBits& senders) {
  Entry& entry = entries_.try_emplace(key, Entry{RankBits(size_)}).first->second;
  const RankBits fresh = senders.without(entry.senders);
  if (fresh.empty()) return fresh;
  entry.senders |= fresh;
  entry.changed = ++clock_;
  return fresh;
}

void Gossip::collect(Consensus& consensus) {
  RankBits self(size_);
  self.insert(rank_);
  for (auto& [to, message] : consensus.take_multicasts()) {
    message.losses = {};
    if (message.kind == Message::Kind::decided)
      add({kLastWord, RankBits(size_), encode(message)}, self);
    else if (message.kind != Message::Kind::losses)
      add({said_++, to, encode(message)}, self);
  }
  const Losses& losses = consensus.losses();
  if (losses.dead.size() > losses_.dead.size()) deaths_changed_ = ++clock_;
  for (const auto& [rank, report] : losses.reports)
    if (const auto known = losses_.reports.find(rank);
        known == losses_.reports.end() || known->second.version < report.version)
      reports_changed_[rank] = ++clock_;
  losses_.merge(losses);
}

bool Gossip::has_news_for(int neighbour) const {
  const auto sent = sent_.find(neighbour);
  return sent == sent_.end() || sent->second < clock_;
}

std::string Gossip::packet_for(int neighbour) {
  const Clock since = std::exchange(sent_[neighbour], clock_);
  Message news{Message::Kind::losses, {}, {}, {}, {}};
  if (deaths_changed_ > since) news.losses.dead = losses_.dead;
  for (const auto& report : losses_.reports)
    if (reports_changed_.at(report.first) > since) news.losses.reports.insert(report);
  Writer writer;
  writer.put(came_), writer.put(encode(news));
  writer.put(uint32_t(std::ranges::count_if(entries_, [&](const auto& each) { return each.second.changed > since; })));
  for (const auto& [key, entry] : entries_) {
    if (entry.changed <= since) continue;
    std::apply([&](const auto&... part) { (writer.put(part), ...); }, key);
    writer.put(entry.senders);
  }
  return writer.take();
}

// Entries are sorted by index, so each sender's messages are handled in the order sent.
void Gossip::on_received(int neighbour, const std::string& packet, Consensus& consensus) {
  Reader reader(packet, size_);
  // A rank that has decided forwards at once and to all neighbours. If it also forwarded the late messages of a
  // thousand ranks, they would multiply until the sockets are full, so it keeps only its decision and further losses.
  const bool decided = consensus.members().has_value();
  if (const RankBits fresh = reader.bits().without(came_); !fresh.empty() && !decided) {
    came_ |= fresh;
    ++clock_;
  }
  consensus.on_received(neighbour, decode(reader.text(), size_));
  for (uint32_t left = reader.number(); left > 0; --left) {
    const Key key{reader.number(), reader.bits(), reader.text()};
    const RankBits senders = reader.bits();
    if (decided) continue;
    const RankBits fresh = add(key, senders);
    const auto& [place, to, bytes] = key;
    if (fresh.empty() || (place == kLastWord ? consensus.members().has_value() : !to.contains(rank_))) continue;
    const Message message = decode(bytes, size_);
    fresh.each([&](int sender) { consensus.on_received(sender, message); });
  }
  reader.end();
}

}  // namespace pycoll::elastic

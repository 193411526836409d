// Spreads the messages of a consensus among many ranks: each rank passes all that it knows on to a few neighbours.
//
// Equal messages of different ranks are one entry with a set of senders, so a thousand promises take the room of one.
// Losses are taken out of the messages and travel once. A rank that knows of a message knows all that its sender said
// and knew before, which is what the consensus needs of direct messages. Nothing here communicates or waits.
#pragma once
#include <map>
#include <string>
#include <tuple>

#include "membership/consensus.h"

namespace pycoll::elastic {

class Gossip {
 public:
  Gossip(int rank, int size);

  // Returns the ranks that are known to have joined the agreement.
  const RankBits& came() const { return came_; }
  // Takes the outgoing messages of the consensus.
  void collect(Consensus& consensus);
  bool has_news_for(int neighbour) const;
  // Returns a packet of all that has changed since the neighbour's last one. Packets must arrive in order.
  std::string packet_for(int neighbour);
  // Passes what is new in a neighbour's packet to the consensus. Raises TransportError if it is malformed.
  void on_received(int neighbour, const std::string& packet, Consensus& consensus);

 private:
  using Clock = uint64_t;  // counts changes
  // A message's index among those of each of its senders, its receivers, and its bytes.
  using Key = std::tuple<uint32_t, RankBits, std::string>;
  struct Entry {
    RankBits senders;
    Clock changed = 0;
  };

  RankBits add(const Key& key, const RankBits& senders);

  int rank_, size_;
  Clock clock_ = 1;
  uint32_t said_ = 0;  // the number of messages that this rank has sent
  RankBits came_;
  Losses losses_;
  Clock deaths_changed_ = 0;
  std::map<int, Clock> reports_changed_;
  std::map<Key, Entry> entries_;
  std::map<int, Clock> sent_;  // when each neighbour got its last packet
};

}  // namespace pycoll::elastic

// The state that the failure detector keeps for each peer.
//
//                first use                    connected
//    unmet ----------------> reconnecting ---------------> alive <--- joining
//                                 |   ^   <---------------  |  ^
//                                 |   |    socket broken    |  |
//                        no reply |   | reply      no reply |  | reply
//                                 v   |                     v  |
//                               +--------------------------------+
//                               |  suspected ------> unreachable |
//                               |              FIN               |
//                               +--------------------------------+
//
// The final states can follow any other. An operation waits for a suspected peer until a timeout, and fails at once
// for one that is unreachable or in a final state. For the quorum, only `left` and `dead` count as dead.
#pragma once
#include <cstdint>

namespace pycoll::liveness {

enum class PeerState : uint8_t {
  unmet,    // This rank has never contacted it.
  joining,  // It is a neighbour that has not connected yet, and may still be starting.
  alive,
  reconnecting,  // Its control connection needs a socket.
  suspected,     // It does not answer heartbeats.
  unreachable,   // It does not answer, and its socket was closed. It is probably dead, but that is not proven.
  // The remaining states are final.
  detached,  // It will never answer again, but may have continued in another group.
  left,      // It has said that it closes the link.
  dead       // Its host has shown that its process has ended.
};

struct Health {
  PeerState state = PeerState::unmet;
  bool reached = false;  // It has been connected at some time.
  bool refused = false;  // It is not connected, and the last dial was turned away.
  int lost_as = 0;       // Its position among the lost peers, from 1; the first is the likely cause.
  double silence = 0;    // seconds for which a suspected or unreachable peer has not answered
  double delay = 0;      // seconds for which queues on the path may delay an answer

  bool is_silent() const { return state == PeerState::suspected || state == PeerState::unreachable; }
  // Whether a wait for the peer can fail without waiting for its timeout.
  bool is_lost() const { return state >= PeerState::unreachable; }
  bool is_final() const { return state >= PeerState::detached; }
  // Whether the peer is known to be in no other group, so that a minority may continue without it.
  bool has_ended() const { return state >= PeerState::left; }
  // Whether the peer has been, or still is, able to tell this rank that it has finished.
  bool is_in_touch() const { return reached || (state != PeerState::unmet && !is_final()); }
};

// A member's liveness, as a group reports it to the consensus.
struct MemberLiveness {
  bool dead = false;
  bool silent = false;
  double silence = 0;  // seconds for which it has been silent
};

}  // namespace pycoll::liveness

// The intervals of failure detection, reconnection and recovery, in seconds. The two that users set are in Timeouts.
#pragma once
#include <algorithm>
#include <limits>

namespace pycoll::liveness {

inline constexpr double kNever = std::numeric_limits<double>::infinity();

// Seconds that a heartbeat may stay unanswered.
struct Timeouts {
  double suspicion;  // before the peer is suspected
  double failure;    // before waits for the peer fail, unless their group has its own timeout
};

// The event that makes a state machine do what is due.
struct Tick {};

namespace timers {

// Most intervals are extended by this many round trips.
inline constexpr double kRoundTrips = 4;

// ---- Failure detector
inline constexpr double kHeartbeat = 0.5;        // The longest ping interval, which sets what an idle rank costs.
inline constexpr double kAttempts = 8;           // This many heartbeats fit into a timeout, since some get lost.
inline constexpr double kLossyRoundTrips = 10;   // round trips added to the suspicion timeout, for retransmissions
inline constexpr double kPassiveFactor = 1.25;   // The lower rank of a pair waits longer, so that only one asks.
inline constexpr double kSlowestReply = 0.25;    // A slower reply shows an outage, and predicts nothing.
inline constexpr double kSlowReplyFactor = 4;    // A peer on a busy machine gets a multiple of its slowest reply.
inline constexpr double kQueueGrowth = 2;        // A sender's window, and so a queue, can double in a round trip.
inline constexpr double kQueuedAttempts = 4;     // This many heartbeats fit into the time that a queue excuses.
inline constexpr double kQueueMemory = 60;       // How long a drained queue's delay is remembered, as it may return.
inline constexpr double kSlowReplyDecay = 0.99;  // Each reply lowers the slowest one by this factor.
inline constexpr double kJitter = 0.002;         // A timer that is later shows that this process was not running.
inline constexpr double kLongOutage = 10;        // After this silence, a peer is pinged as rarely as an idle one.
inline constexpr double kAfterClose = 0.25;      // A peer whose socket was closed has this long to reply.
inline constexpr double kAfterProxyClose = 1;    // It has longer if a proxy may just have closed an idle socket.
inline constexpr double kUdpAlone = 3;           // After so long without TCP, replies by UDP no longer count.
inline constexpr double kMayBeExcluded = 1.75;   // After such an outage, a majority may have excluded this rank.
inline constexpr double kFirstGossip = 0.005;    // Reports of deaths back off from here, since a job's end has many.

// ---- Reconnection
inline constexpr double kHeadStart = 0.25;   // One end dials first, so that a pair usually makes one socket.
inline constexpr double kAfterBreak = 0.01;  // A message may still say that the socket was closed on purpose.
inline constexpr double kInvite = 1;         // Neighbours relay a request to dial back at most so often.
inline constexpr double kFirstDial = 1;      // The timeout of a dial doubles from here...
inline constexpr double kLongestDial = 16;   // ...to here, since the queue of a slow link can hold seconds.
inline constexpr double kFirstBackoff = 0.001, kLongestBackoff = 0.25;  // the pauses between failed dials
inline constexpr double kSample = 0.25;        // the interval between two samples of the sockets
inline constexpr int kSamplingRanks = 32;      // A host with more ranks samples less often, or would do little else.
inline constexpr int kStalledRetransmits = 3;  // The kernel then backs off for seconds, and a new socket is faster.
inline constexpr double kStalledProbe = 1.5;   // Linux answers a zero-window probe at most every 0.5 s.
inline constexpr double kParking = 0.005;      // the interval between two rounds of parking connections
inline constexpr double kLeastUse = 0.02;      // A new socket is not parked before it could be used.
inline constexpr double kLeastParked = 5;      // A mere wait for a peer unparks its connections only after this.
inline constexpr double kStarved = 5;          // Parking has this long to free a descriptor before waits fail.

// Returns the factor for TLS timeouts and the head start. The TLS handshakes of a large job may queue for a few cores,
// where timeouts and second dials would only lengthen the queue.
constexpr double handshake_factor(int ranks) {
  return std::clamp(ranks / 16.0, 1.0, 12.0);
}

// A TLS handshake that outlasts this and its round trips is waiting for a processor. One that is refused ends sooner.
inline constexpr double kSlowHandshake = 0.1;
// How long, times handshake_factor(), slow handshakes may take with a peer that replies by other paths.
inline constexpr double kWhileShakingHands = 30;

// ---- Groups
inline constexpr double kQuestion = 0.5;       // the interval at which a waiting rank asks for its peer's status
inline constexpr double kWidenSample = 1;      // A rank just short of a quorum probes one more member this often.
inline constexpr double kLastMessages = 0.2;   // Over MPI, data can arrive this long after its sender's leave notice.
inline constexpr double kAnswers = 0.3;        // At a deadline, peers have this long to say how far they are.
inline constexpr double kOutcome = 0.25;       // A collective has this long to complete without a rank that has died.
inline constexpr double kPause = 1;            // A shorter outage, as from a fork, is not blamed for a timeout.
inline constexpr double kFaultTolerant = 2.5;  // A fault-tolerant job's default failure timeout (patience.py).

// ---- Consensus
inline constexpr double kPoll = 0.02;              // The failure detector is polled this often...
inline constexpr double kPollPerMember = 500e-6;   // ...or less often among many members, where polls cost more.
inline constexpr double kBatchPerMember = 4e-6;    // Gossip is collected for this long before it is forwarded.
inline constexpr double kBatchPerSharer = 200e-6;  // It is also collected this long for each rank that shares a core.
inline constexpr double kHearsay = 1;              // If no decision has come, a rank probes those that others suspect.
inline constexpr double kNoQuorum = 1;             // A rank without a quorum may still learn that the others are dead.
inline constexpr double kStaleReport = 0.5;        // A rank has this long to withdraw a report that would exclude it.
inline constexpr double kHealing = 2.5;            // Once a quorum is back, the remaining links have this long...
inline constexpr double kShortestHealing = 0.25;   // ...or this long, if the job does not wait for the network.
inline constexpr double kOvertime = 5;             // Consensus may take this long beyond its deadline.

// ---- Shutdown
inline constexpr double kFlush = 0.5;       // Notes of a failure get this long, since the process may end at once.
inline constexpr double kLingerNotes = 10;  // An exiting rank waits this long for its notes to be acknowledged...
inline constexpr double kLingerData = 60;   // ...and at least this long for its data.
inline constexpr double kLastBytes = 5;     // The kernel of a dead peer may pause this long while it sends the rest.

static_assert(kMayBeExcluded + kPassiveFactor * kHeartbeat < kFaultTolerant, "the minority must know first");
static_assert(kSlowReplyFactor * kSlowestReply < kMayBeExcluded, "a peer must be suspected by then");
static_assert(kAfterBreak < kAfterClose && kAfterClose < kAfterProxyClose, "a redial must have its chance");
static_assert(kFirstDial + kLongestBackoff < kHealing, "every link must be dialed while the network heals");
static_assert(kSample < kStalledProbe && kStalledProbe < kUdpAlone && kFaultTolerant < kLongOutage);
static_assert(kHearsay + kFaultTolerant < kOvertime, "a rank that is probed late must time out before consensus does");

}  // namespace timers
}  // namespace pycoll::liveness

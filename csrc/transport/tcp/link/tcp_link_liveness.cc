// How the link knows who lives. Silence is a suspicion, which the next sign of life lifts; groups decide how long they
// bear it. Only a socket that the other side has ended, and that cannot be made again, loses a rank for good.
#include <algorithm>
#include <cmath>

#include "transport/tcp/link/tcp_link.h"

namespace pycoll {
namespace {

constexpr int kRepeats = 10;          // round trips in which a sign that the network loses gets through
constexpr int kDatagramsAtOnce = 64;  // so that a flood of them does not hold the mutex
constexpr double kProbes = 4;         // times the time to a suspicion for which a rank is asked for signs of life
constexpr double kOverdue = 0.2;      // of that time, after which a rank that has given no sign is asked for one
constexpr size_t kMostBeats = 1024;   // bytes of heartbeats that may wait in the connection to a silent rank
// Seconds, beside a few round trips, that a rank gets to show that it lives after a break: if nobody knows it at its
// port; the same where only a new socket can show it; if the socket was closed and calls get no answer.
constexpr double kAfterRefusal = 0.25, kWithoutDatagrams = 2, kAfterClose = 1;
constexpr double kProbe = 0.03;       // seconds between two questions meanwhile
constexpr double kMayHaveGoneOn = 2;  // seconds of silence after which a majority may have left this rank out
constexpr double kUseless = 3;        // seconds without a socket for notes after which datagrams are no sign of life
constexpr double kFewTrips = 4;

}  // namespace

void TcpLink::hear_datagrams(size_t socket) {
  for (int i = 0; i < kDatagramsAtOnce; ++i) {
    const std::optional<tcp::Hello> hello = datagrams_.next(socket);
    if (!hello) return;
    if (hello->purpose != tcp::Hello::Purpose::alive || !authenticator_.accept(*hello)) {
      refuse();
      continue;
    }
    Other& other = contact(hello->from, true);
    other.sends_datagrams = true;
    note_life(hello->from);
    if (connections_.seconds_down(hello->from) < kUseless)
      hear_heartbeat(hello->from, hello->unheard, hello->asks);
    else if (hello->asks)
      send_heartbeat(hello->from, false);
  }
}

// Whatever calls have come to, the rank's process still runs.
void TcpLink::note_life(int rank) {
  if (std::optional<Break>& broken = others_[size_t(rank)].broken) broken = Break{Deadline::now(), broken->probed};
}

void TcpLink::hear_heartbeat(int rank, uint32_t unheard, bool asks) {
  Other& other = others_[size_t(rank)];
  if (other.gone) return;
  const double now = Deadline::now();
  other.heartbeat.heard(now, unheard * 1e-3);
  if (other.silence > 0 && other.heartbeat.silence(now) < limits().suspicion + kRepeats * connections_.round_trip(rank))
    set_silence(rank, 0);
  if (asks) send_heartbeat(rank, false);
}

void TcpLink::send_heartbeat(int rank, bool asks) {
  Other& other = others_[size_t(rank)];
  tcp::Hello alive;
  alive.purpose = tcp::Hello::Purpose::alive;
  alive.asks = asks;
  alive.unheard = uint32_t(std::min(1e3 * other.heartbeat.unheard(Deadline::now()), 4e9));
  if (!other.broken && (other.silence == 0 ? !connections_.parked_at(rank) : other.notes.backlog() < kMostBeats))
    other.notes.send({tcp::Word::Kind::heartbeat, alive.unheard, asks});
  if (const tcp::Routes& routes = connections_.routes(rank); routes.has_place() && routes.place().prefix.empty())
    datagrams_.send(routes.best(), authenticator_.sign(alive, rank));
}

void TcpLink::probe(int rank) {
  Other& other = others_[size_t(rank)];
  if (other.watched || other.here) return;
  const double now = Deadline::now();
  if (now > other.probed_until && other.silence == 0) other.heartbeat = tcp::Heartbeat(limits().suspicion, now);
  other.probed_until = now + kProbes * limits().suspicion;
}

// Signs of life to those who watch this rank, and a look at those whom it watches or probes.
void TcpLink::beat(double now) {
  const double late = std::max(0.0, next_beat_ > 0 ? now - next_beat_ : 0);
  for (const int rank : met_) {
    Other& other = others_[size_t(rank)];
    const bool suspected = other.silence > 0;
    if (!other.lasting && !suspected && connections_.parked_at(rank)) {
      other.probed_until = 0;
      datagrams_.forget(rank);
    }
    if (!other.joined || other.gone || other.here || !(other.watched || suspected || now < other.probed_until))
      continue;
    other.heartbeat.excuse(late, now);
    // A rank with more patience than this one beats more rarely by itself.
    send_heartbeat(rank, !other.watched || other.heartbeat.unheard(now) > kOverdue * limits().suspicion);
    if (suspected) {
      other.silence = std::max(other.silence, other.heartbeat.silence(now));
    } else if (other.heartbeat.is_silent(now) &&
               other.heartbeat.is_silent(now, kRepeats * connections_.round_trip(rank))) {
      set_silence(rank, other.heartbeat.silence(now));
      for (const int each : lasting_)
        if (other.watched && !is_suspected(each)) send(each, tcp::Word{tcp::Word::Kind::suspect, uint32_t(rank)});
    }
  }
}

void TcpLink::set_silence(int rank, double seconds) {
  using State = trace::Silence::State;
  suspects_ += (seconds > 0) - (std::exchange(others_[size_t(rank)].silence, seconds) > 0);
  calm_ = suspects_ == 0 && ends_ == 0;
  if (seconds > 0)
    report_silence(rank, seconds);
  else
    report_end_of_silence(rank, others_[size_t(rank)].gone ? State::lost : State::heard);
  notify_groups();
}

// Only an address that is known to be the rank's own can say that nobody is there.
void TcpLink::note_failure(int rank, const tcp::Dial& dial) {
  using Why = tcp::Dial::Why;
  Other& other = others_[size_t(rank)];
  std::optional<Break>& broken = other.broken;
  const tcp::Routes& routes = connections_.routes(rank);
  if (dial.route().to != routes.best()) return;
  // Without a socket no break tells of a rank's end, and a refusal stands in for it.
  if (!other.lasting && !broken && dial.why() == Why::refused) {
    other.refusing = true;
    set_broken(rank, true);
  }
  if (!broken || !(routes.is_trusted() || (other.refusing && (other.here || routes.round() == 1)))) return;
  broken->refused |= dial.why() == Why::refused;
  broken->last_drop = dial.why() == Why::dropped || dial.why() == Why::stranger ? Deadline::now() : 0;
  if (broken->first_drop == 0 || broken->last_drop == 0) broken->first_drop = broken->last_drop;
  next_judgement_ = 0;
}

// A machine that is up refuses calls to a port at which nobody listens. A firewall that resets connections may do the
// same, so after a reset the rank's datagrams are heard first, unless the machine refuses those too.
void TcpLink::judge_break(int rank, double now) {
  Other& other = others_[size_t(rank)];
  const tcp::Routes& routes = connections_.routes(rank);
  const bool closed = other.notes.connection().last_break() == tcp::Connection::Break::closed;
  Break& broken = *other.broken;
  // One that had been silent for long may have finished the job without this rank, which must not go on alone then.
  const bool proven = broken.refused && other.silence < std::min(kMayHaveGoneOn, limits().patience);
  const bool is_near = other.refusing && other.here;  // No firewall lies between.
  if (broken.refused && (closed || is_near || (routes.is_verified() && datagrams_.was_refused(rank))))
    return lose(rank, proven);
  const double waited = now - broken.since - kFewTrips * connections_.round_trip(rank);
  const double after_refusal = closed || other.sends_datagrams ? kAfterRefusal : kWithoutDatagrams;
  if ((broken.refused || (closed && broken.last_drop > 0)) && waited > after_refusal) return lose(rank, proven);
  // Whatever has reset the socket may reset some calls too, while the rank pauses. Only a stranger drops them all.
  if (broken.last_drop - broken.first_drop > kWithoutDatagrams) return lose(rank, proven);
  if (closed && waited > (routes.is_trusted() ? kAfterClose : kAfterRefusal)) return lose(rank, false);
  if (now - broken.probed < kProbe || waited > kWithoutDatagrams) return;
  broken.probed = now;
  send_heartbeat(rank, true);
}

void TcpLink::lose(int rank, bool ended) {
  Other& other = others_[size_t(rank)];
  other.gone = ++ends_;
  other.ended = ended;
  breaks_ -= other.broken.has_value();
  other.broken.reset();
  connections_.orphan(rank);
  set_silence(rank, 0);
  changed_.notify_all();
}

}  // namespace pycoll

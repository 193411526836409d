#include "transport/mpi/mpi_probe.h"

#include <algorithm>
#include <vector>

#include "core/deadline.h"
#include "transport/mpi/mpi_queue.h"

namespace pycoll {
namespace {

constexpr int kProbeTag = 2;
constexpr int kProbeTurns = 9;
constexpr size_t kShortProbe = 16 << 10;  // bytes
// A network that takes more seconds than these for a short or a long probe is slow, and is spared the rest.
constexpr double kSlowShortProbe = 2e-3, kSlowLongProbe = 6e-3;
constexpr double kLowLatency = 5e-6;  // seconds of an exchange
constexpr int kRounds = 16;           // of them in a turn, since the ranks do not begin at the same time
constexpr double kLeastGain = 1.08;   // Where the link is the limit, both kinds of pieces take the same time.
constexpr double kFastRate = 2.5e9;   // From so many bytes a second on, a link is fast even if it is the limit.

class Probe {
 public:
  Probe(MPI_Comm comm, const std::function<void(MPI_Request)>& wait) : comm_(comm), wait_(wait) {
    int rank = 0, size = 0;
    PYCOLL_MPI(MPI_Comm_rank(comm, &rank));
    PYCOLL_MPI(MPI_Comm_size(comm, &size));
    // Ranks are placed in blocks or round-robin, and an odd distance of half the job usually leaves the node with both.
    const int distance = (size / 2) | 1;
    to_ = (rank + distance) % size;
    from_ = (rank + size - distance) % size;
  }

  MpiNetwork network() {
    if (is_slower(kShortProbe, kSlowShortProbe) || is_slower(kLong, kSlowLongProbe)) return MpiNetwork::slow;
    // Noise only adds time, so the best turns count.
    for (int turn = 0; turn < kProbeTurns; ++turn)
      if (exchange(1, 1, kRounds) < kRounds * kLowLatency) return MpiNetwork::low_latency;
    double eager = liveness::kNever, whole = eager;
    for (int turn = 0; turn < kProbeTurns; ++turn) {
      eager = std::min(eager, exchange(kLong, MpiQueue::kEagerPiece));
      whole = std::min(whole, exchange(kLong, kLong));
    }
    return eager > kLeastGain * whole || double(kLong) >= kFastRate * whole ? MpiNetwork::fast : MpiNetwork::slow;
  }

  double rate() const { return rate_; }

 private:
  static constexpr size_t kLong = MpiQueue::kLongPiece;

  // The first attempts also connect, map memory and open the congestion window. A very slow one is not repeated often.
  bool is_slower(size_t bytes, double seconds) {
    rate_ = 0;
    for (int attempt = 0; attempt < kProbeTurns; ++attempt) {
      const double took = exchange(bytes, bytes);
      if (took <= seconds) return false;
      if (attempt > 0 && took > 10 * seconds) break;
    }
    return true;
  }

  // Returns the seconds of the slowest rank.
  double exchange(size_t bytes, size_t piece, int rounds = 1) {
    const double start = Deadline::now();
    std::vector<MPI_Request> requests;
    for (int round = 0; round < rounds; ++round) {
      requests.clear();
      for (size_t at = 0; at < bytes; at += piece) {
        const int count = int(std::min(piece, bytes - at));
        PYCOLL_MPI(MPI_Irecv(&in_[at], count, MPI_BYTE, from_, kProbeTag, comm_, &requests.emplace_back()));
        PYCOLL_MPI(MPI_Isend(&out_[at], count, MPI_BYTE, to_, kProbeTag, comm_, &requests.emplace_back()));
      }
      for (const MPI_Request request : requests) wait_(request);
    }
    seconds_ = Deadline::now() - start;
    PYCOLL_MPI(MPI_Iallreduce(MPI_IN_PLACE, &seconds_, 1, MPI_DOUBLE, MPI_MAX, comm_, &requests[0]));
    wait_(requests[0]);
    rate_ = std::max(rate_, double(bytes) / seconds_);
    return seconds_;
  }

  const MPI_Comm comm_;
  const std::function<void(MPI_Request)>& wait_;
  int to_, from_;
  std::vector<std::byte> out_ = std::vector<std::byte>(kLong), in_ = out_;
  double seconds_ = 0, rate_ = 0;
};

}  // namespace

ProbeResult probe_network(MPI_Comm comm, const std::function<void(MPI_Request)>& wait) {
  auto* const probe = new Probe(comm, wait);  // It stays if a wait throws, because MPI may still write to it.
  const ProbeResult result{probe->network(), probe->rate()};
  delete probe;
  return result;
}

}  // namespace pycoll

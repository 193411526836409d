#include "transport/mpi/mpi_probe.h"

#include <algorithm>
#include <array>
#include <vector>

#include "core/deadline.h"
#include "trace/processor_time.h"
#include "transport/mpi/mpi_queue.h"

namespace pycoll {
namespace {

constexpr int kProbeTag = 2;
constexpr int kProbeTurns = 9;
// Bytes. The longest probe takes longer than other processes keep a core.
constexpr size_t kShortProbe = 16 << 10, kLongProbe = MpiQueue::kLongPiece, kLongestProbe = 16 << 20;
// A network that takes more seconds than these for a short or a long probe is slow, and is spared the rest.
constexpr double kSlowShortProbe = 2e-3, kSlowLongProbe = 6e-3;
constexpr double kLowLatency = 5e-6;  // seconds of an exchange
constexpr int kRounds = 16;           // exchanges per turn, since the ranks do not begin at the same time
constexpr double kLeastGain = 1.08;   // Where the link is the limit, both kinds of pieces take the same time.
constexpr double kFastRate = CompressionPolicy::kFastLink;
constexpr double kBusy = 0.3;             // A prober that lacks its core for this share of a turn is on a busy host.
constexpr double kManyTimeSlices = 0.08;  // seconds

class Probe {
 public:
  Probe(MPI_Comm comm, const std::vector<int>& probers, const ProbeWait& wait)
      : comm_(comm), probers_(probers), wait_(wait) {
    int rank = 0;
    PYCOLL_MPI(MPI_Comm_rank(comm, &rank));
    place_ = size_t(std::ranges::find(probers, rank) - probers.begin());
  }

  ProbeResult run() {
    const bool is_idle = place_ == probers_.size();
    if (!is_idle) result_.network = measure();
    MPI_Request request;
    PYCOLL_MPI(MPI_Ibcast(&result_, sizeof result_, MPI_BYTE, probers_.front(), comm_, &request));
    wait_(request, is_idle);
    return result_;
  }

 private:
  MpiNetwork measure() {
    const MpiNetwork found = by_short_turns();
    if (found == MpiNetwork::low_latency || !is_busy_ || (found != MpiNetwork::slow && result_.rate >= kFastRate))
      return found;
    // Short turns have timed the scheduler. What a long one achieves under load is still far below the link's rate.
    result_.rate = 0;
    for (size_t bytes = 4 * kShortProbe; bytes <= kLongestProbe; bytes *= 4)
      if (exchange(bytes, bytes) > kManyTimeSlices && exchange(bytes, bytes) > kManyTimeSlices) break;
    if (result_.rate * kSlowLongProbe < kLongProbe) return found;
    result_.rate = std::max(result_.rate, kFastRate);
    return MpiNetwork::fast;
  }

  MpiNetwork by_short_turns() {
    if (is_slower(kShortProbe, kSlowShortProbe) || is_slower(kLongProbe, kSlowLongProbe)) return MpiNetwork::slow;
    // Noise only adds time, so the best turns count.
    for (int turn = 0; turn < kProbeTurns; ++turn)
      if (exchange(1, 1, kRounds) < kRounds * kLowLatency) return MpiNetwork::low_latency;
    double eager = liveness::kNever, whole = eager;
    for (int turn = 0; turn < kProbeTurns; ++turn) {
      eager = std::min(eager, exchange(kLongProbe, MpiQueue::kEagerPiece));
      whole = std::min(whole, exchange(kLongProbe, kLongProbe));
    }
    if (eager > kLeastGain * whole) return MpiNetwork::fast;
    return result_.rate >= kFastRate ? MpiNetwork::fast_eager : MpiNetwork::slow;
  }

  // Whether every attempt to exchange `bytes` takes longer than `seconds`. The first attempts also connect, map memory
  // and open the congestion window. A very slow one is not repeated often.
  bool is_slower(size_t bytes, double seconds) {
    result_.rate = 0;
    for (int attempt = 0; attempt < kProbeTurns; ++attempt) {
      const double took = exchange(bytes, bytes);
      if (took <= seconds) return false;
      if (attempt > 0 && took > 10 * seconds) break;
    }
    return true;
  }

  // Times an exchange, and returns the seconds of the slowest prober.
  double exchange(size_t bytes, size_t piece, int rounds = 1) {
    if (out_.size() < bytes) {
      out_.resize(bytes), in_.resize(bytes);
      take_largest();  // No prober is to time another one's page faults.
    }
    const auto on_core = [] { return 1e-9 * double(trace::processor_time(std::chrono::steady_clock::now())); };
    const double worked = on_core(), start = Deadline::now();
    for (int round = 0; round < rounds; ++round)
      send_and_receive((probers_.size() / 2) | 1, {out_.data(), bytes}, in_.data(), piece);
    const double own = Deadline::now() - start;
    shared_ = {own, own - (on_core() - worked)};
    take_largest();
    const auto [seconds, off_core] = shared_;
    if (double(bytes) > result_.rate * seconds)
      result_.rate = double(bytes) / seconds, is_busy_ = off_core > kBusy * seconds;
    return seconds;
  }

  // Replaces shared_ by its maximum over all probers, by dissemination.
  void take_largest() {
    for (size_t distance = 1; distance < probers_.size(); distance *= 2) {
      send_and_receive(distance, std::as_bytes(std::span(shared_)), reinterpret_cast<std::byte*>(theirs_.data()),
                       sizeof shared_);
      for (size_t i = 0; i < shared_.size(); ++i) shared_[i] = std::max(shared_[i], theirs_[i]);
    }
  }

  void send_and_receive(size_t distance, ConstBytes out, std::byte* in, size_t piece) {
    const size_t size = probers_.size();
    const int to = probers_[(place_ + distance) % size], from = probers_[(place_ + size - distance) % size];
    requests_.clear();
    for (size_t at = 0; at < out.size(); at += piece) {
      const int count = int(std::min(piece, out.size() - at));
      PYCOLL_MPI(MPI_Irecv(in + at, count, MPI_BYTE, from, kProbeTag, comm_, &requests_.emplace_back()));
      PYCOLL_MPI(MPI_Isend(&out[at], count, MPI_BYTE, to, kProbeTag, comm_, &requests_.emplace_back()));
    }
    for (const MPI_Request request : requests_) wait_(request, false);
  }

  const MPI_Comm comm_;
  const std::vector<int>& probers_;
  const ProbeWait& wait_;
  size_t place_;
  std::vector<std::byte> out_, in_;
  std::vector<MPI_Request> requests_;
  std::array<double, 2> shared_{}, theirs_{};
  ProbeResult result_{};
  bool is_busy_ = false;  // in the best turn
};

}  // namespace

ProbeResult probe_network(MPI_Comm comm, const std::vector<int>& probers, const ProbeWait& wait) {
  auto* const probe = new Probe(comm, probers, wait);  // It stays if a wait throws, because MPI may still write to it.
  const ProbeResult result = probe->run();
  delete probe;
  return result;
}

}  // namespace pycoll

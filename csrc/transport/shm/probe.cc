// The probe of ShmTransport: rank 0 with some of the others in turn, then with the farthest.
#include "transport/shm/probe.h"

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <string_view>

#include "core/copy.h"
#include "core/error.h"
#include "core/setting.h"
#include "transport/shm/shm.h"

namespace pycoll {
namespace {

using shm::kProbedBytes;
constexpr int kFlags = 32, kTurns = 3;
// The flag latency above which cores share no cache. A shared cache is faster than memory, but a short trial can hide
// that: after other work has evicted the caches, streaming stores suffer least.
constexpr float kFarNs = 150;
constexpr double kSwitchSeconds = 1e-6;  // less than a context switch between two ranks takes

double seconds() {
  return std::chrono::duration<double>(Deadline::Clock::now().time_since_epoch()).count();
}

// Reads an override from the environment: 1 for `yes`, 0 for `no`, or -1 if it is unset.
int wanted(const char* variable, std::string_view no, std::string_view yes) {
  const char* const text = std::getenv(variable);
  const std::string word = normalized(text ? text : "");
  if (word.empty()) return -1;
  if (yes == "1" && (word == "true" || word == "on" || word == "yes")) return 1;
  if (no == "0" && (word == "false" || word == "off" || word == "no")) return 0;
  PYCOLL_CHECK(word == no || word == yes, variable, " is '", text, "', wanted ", no, " or ", yes);
  return word == yes;
}

}  // namespace

std::string describe(const ProbeMeasurements& f) {
  if (f.flag_ns == 0) return concat("not probed; stores ", f.streams ? "streaming" : "ordinary");
  const std::string flag = concat("a flag takes ", f.flag_ns, " ns to the farthest rank");
  const std::string chosen = concat("; chosen: ", f.streams ? "streaming" : "ordinary", " stores");
  if (f.ordinary_us == 0) return flag + chosen;
  return concat(flag, "; ", kProbedBytes >> 10, " KiB both ways take ", f.ordinary_us, " us by ordinary stores, ",
                f.streaming_us, " us by streaming ones", chosen);
}

std::string ShmTransport::warm_up(Deadline deadline) {
  for (int i = 0; i < 2; ++i) barrier(deadline);
  allow_probe();
  barrier(deadline);
  return describe(findings_);
}

void ShmTransport::read_environment() {
  forced_stores_ = wanted("PYCOLL_STORES", "ordinary", "streaming");
  forced_single_copy_ = wanted("PYCOLL_SINGLE_COPY", "0", "1");
  findings_.streams = forced_stores_ == 1;
}

void ShmTransport::allow_probe(size_t moved) {
  // Many ranks that share cores have no stable placement to measure.
  if (rank() != 0 || size() == 1 || forced_stores_ >= 0 || (many_ && crowded_)) return;
  if (pace_.due(seconds(), moved)) asking_ = true;
}

uint8_t ShmTransport::choices() const {
  const uint8_t copies = forced_single_copy_ < 0 ? 0 : forced_single_copy_ ? shm::kSingleCopy : shm::kNoSingleCopy;
  return uint8_t((findings_.streams ? shm::kStreams : 0) | copies);
}

// Distributes rank 0's choices, which apply from the current operation on.
void ShmTransport::take_findings(Deadline deadline) {
  constexpr int kBits = 8;
  std::atomic<uint32_t>& chosen = probe_flags_[0].chosen;
  const uint32_t count = ++probes_ << kBits;
  if (rank() == 0) {
    chosen.store(count | choices(), std::memory_order_release);
    if (!many_) control_.notify_all();
  } else {
    wait_until([&] { return (chosen.load(std::memory_order_acquire) ^ count) >> kBits == 0; }, 0, deadline);
  }
  if (many_) control_.notify_below(0);
  chosen_ = uint8_t(chosen.load(std::memory_order_relaxed));
}

// Synchronizes with one peer by a flag each way.
void ShmTransport::barrier_with(int peer, Deadline deadline) {
  shm::ProbeFlags& flags = probe_flags_[rank() == 0 ? peer : rank()];
  std::atomic<uint32_t>& own_flag = rank() == 0 ? flags.there : flags.back;
  const std::atomic<uint32_t>& other = rank() == 0 ? flags.back : flags.there;
  const uint32_t count = own_flag.load(std::memory_order_relaxed) + 1;
  own_flag.store(count, std::memory_order_release);
  control_.notify(peer);
  wait_until([&] { return int32_t(other.load(std::memory_order_acquire) - count) >= 0; }, peer, deadline);
}

// Returns the seconds taken to exchange kProbedBytes with the peer.
double ShmTransport::exchange(int peer, Stores stores, size_t place, Deadline deadline) {
  std::byte received[4096];
  barrier_with(peer, deadline);
  const double begin = seconds();
  copy_into(bounce(rank(), place), reinterpret_cast<const std::byte*>(probed_array_.data()), kProbedBytes, stores);
  barrier_with(peer, deadline);
  for (size_t at = 0; at < kProbedBytes; at += sizeof received) {
    copy_into(received, bounce(peer, place) + at, sizeof received, Stores::ordinary);
    asm volatile("" : : "r"(received) : "memory");  // This keeps the compiler from removing the copy.
  }
  barrier_with(peer, deadline);
  return seconds() - begin;
}

// Returns the shortest time of a flag exchange, or 0 if the two ranks seem to share a core.
float ShmTransport::flag_ns(int peer, Deadline deadline) {
  double least = 1;
  for (int i = 0; i < kFlags; ++i) {
    const double begin = seconds();
    barrier_with(peer, deadline);
    least = std::min(least, seconds() - begin);
  }
  return least < kSwitchSeconds ? float(least * 1e9) : 0;
}

// Returns all other ranks, or in a large group an even sample, since ranks are bound to cores or sockets in order.
std::vector<int> ShmTransport::probed_peers() const {
  constexpr int kSampled = 4;
  std::vector<int> peers;
  for (int peer = 1; peer < (many_ ? 2 : size()); ++peer) peers.push_back(peer);
  for (int i = 1; i <= kSampled && many_; ++i) peers.push_back(i * size() / kSampled - 1);
  return peers;
}

// Measures the latency from rank 0 to each probed peer and then, unless ranks share cores, copies to the farthest.
void ShmTransport::probe(Deadline deadline) {
  asking_ = false;
  const double begin = seconds();
  const size_t places = allocate(2 * kProbedBytes);
  ProbeMeasurements found;
  int farthest = 1;
  const std::vector<int> peers = probed_peers();
  for (const int peer : peers) {
    if (rank() != 0 && rank() != peer) continue;
    const float ns = flag_ns(rank() == 0 ? peer : 0, deadline);
    if (ns <= found.flag_ns) continue;
    found.flag_ns = ns;
    farthest = peer;
  }
  for (const int peer : peers) {
    if (crowded_ || (rank() != 0 && rank() != peer)) continue;
    const int other = rank() == 0 ? peer : 0;
    if (rank() == 0) probe_flags_[peer].farthest.store(peer == farthest, std::memory_order_relaxed);
    barrier_with(other, deadline);
    if (!probe_flags_[peer].farthest.load(std::memory_order_relaxed)) continue;
    double ordinary = 1, streaming = 1;
    for (int turn = 0; turn < kTurns; ++turn) {
      ordinary = std::min(ordinary, exchange(other, Stores::ordinary, places, deadline));
      streaming = std::min(streaming, exchange(other, Stores::streaming, places + kProbedBytes, deadline));
    }
    found.ordinary_us = float(ordinary * 1e6);
    found.streaming_us = float(streaming * 1e6);
  }
  if (rank() == 0 && found.flag_ns > 0) choose(found);
  take_findings(deadline);
  pace_.back_off(begin, seconds());
}

void ShmTransport::choose(ProbeMeasurements found) {
  found.streams = found.flag_ns > kFarNs && (crowded_ || found.streaming_us < found.ordinary_us);
  findings_ = found;
}

}  // namespace pycoll

#include "device/trial.h"

#include <climits>
#include <cstdlib>

#include "core/error.h"
#include "core/interrupt.h"
#include "core/log.h"
#include "core/setting.h"

namespace pycoll {
namespace {

constexpr double kTrialRound = 0.04;  // seconds of polling between two barriers; a deadline adds 0.01
constexpr int kTrialRounds = 60;
constexpr std::string_view kTrialName = "a trial of a way between GPUs (PYCOLL_CUDA_DIRECT=0 leaves it out)";

struct TrialReport {
  bool done;
  char failure[511];  // empty: there was none
};

// Combines the reports of all ranks on rank 0, and returns the result on each.
TrialReport combine_reports(Net& net, TrialReport own) {
  const auto bytes_of = [](TrialReport& report) { return std::as_writable_bytes(std::span(&report, 1)); };
  if (net.rank() != 0) {
    net.send(0, bytes_of(own));
    net.recv(0, bytes_of(own));
    return own;
  }
  for (int peer = 1; peer < net.size(); ++peer) {
    TrialReport other;
    net.recv(peer, bytes_of(other));
    other.done &= own.done;
    if (own.failure[0])
      own.done = other.done;
    else
      own = other;
  }
  for (int peer = 1; peer < net.size(); ++peer) net.send(peer, bytes_of(own));
  return own;
}

}  // namespace

bool allows_direct() {
  return !is_off("PYCOLL_CUDA_DIRECT");
}

// Whether the step has returned true on all ranks.
bool Trial::agree(const std::function<bool()>& step) {
  if (!failure_.empty()) return false;
  TrialReport own{};
  const auto note = [&](const Error& error) {
    concat("rank ", net_.world_rank(net_.rank()), ": ", error.what()).copy(own.failure, sizeof own.failure - 1);
  };
  try {
    own.done = step();
  } catch (const DeviceError& error) {
    note(error);
  } catch (const TransportError& error) {
    note(error);
  }
  const TrialReport all = combine_reports(net_, own);
  failure_ = all.failure;
  return all.done;
}

bool Trial::run(const std::function<void()>& step) {
  return agree([&] {
    step();
    return true;
  });
}

bool Trial::is_allowed() {
  forbidden_ = !run([] { PYCOLL_CHECK_AS(DeviceError, allows_direct(), "PYCOLL_CUDA_DIRECT is 0"); });
  return !forbidden_;
}

bool Trial::poll(const std::function<bool()>& done, std::string_view what, int rounds) {
  bool finished = false;
  for (int round = 1; failure_.empty(); ++round) {
    poll_interrupt();
    const bool all_finished = agree([&] {
      for (const Deadline end = Deadline::after(kTrialRound); !finished && !end.passed();)
        if (!(finished = done())) rest(1e-4);
      PYCOLL_CHECK_AS(DeviceError, finished || round < rounds, what, " was not done within 3 s");
      return finished;
    });
    if (all_finished) return true;
    PYCOLL_CHECK_AS(Timeout, !net_.deadline().passed(), kTrialName, ": ", what, " was not done when the time was over");
  }
  return false;
}

bool Trial::await(const std::function<bool()>& done, std::string_view what) {
  return poll(done, what, kTrialRounds);
}

bool Trial::await_patiently(const std::function<bool()>& done, std::string_view what) {
  return poll(done, what, INT_MAX);
}

void Trial::log_failure(std::string_view consequence) const {
  if (net_.rank() == 0) (forbidden_ ? log_info : log_warning)(concat(consequence, "; ", failure_));
}

Pattern pattern_of(size_t factor, size_t bytes) {
  Pattern words(bytes / sizeof(uint32_t));
  // Odd words, so that no two factors give the same.
  for (size_t i = 0; i < words.size(); ++i) words[i] = uint32_t(factor * (2 * i + 1) * 2654435761u);
  return words;
}

void upload(std::byte* to, const Pattern& pattern, DeviceStream& stream, Deadline deadline) {
  const ConstBytes bytes = std::as_bytes(std::span(pattern));
  stream.synchronize(deadline, kTrialName);  // A copy of pageable memory may wait for the stream, with no deadline.
  device_runtime().copy(to, bytes.data(), bytes.size(), stream.handle());
  stream.synchronize(deadline, kTrialName);
}

Pattern download(const std::byte* from, size_t bytes, DeviceStream& stream, Deadline deadline) {
  Pattern words(bytes / sizeof(uint32_t));
  stream.synchronize(deadline, kTrialName);
  device_runtime().copy(reinterpret_cast<std::byte*>(words.data()), from, bytes, stream.handle());
  stream.synchronize(deadline, kTrialName);
  return words;
}

}  // namespace pycoll

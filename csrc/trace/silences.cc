#include "trace/silences.h"

#include <pthread.h>

#include <map>
#include <mutex>

#include "core/deadline.h"
#include "trace/alarm.h"

namespace pycoll::trace {
namespace {

struct Silences {
  std::mutex mutex;
  std::map<int, std::pair<Silence, double>> by_rank;  // with when each began
};
// Never destroyed, since links may outlive it at the end of the process. A fork begins with none.
Silences* all_silences = new Silences;
[[maybe_unused]] const int forgets_silences = pthread_atfork(nullptr, nullptr, [] { all_silences = new Silences; });

}  // namespace

void begin_silence(int rank, const std::string& host, double seconds) {
  {
    const std::lock_guard lock(all_silences->mutex);
    auto& [silence, since] = all_silences->by_rank[rank];
    silence = {rank, host, Silence::State::silent, seconds, silence.count + 1};
    since = Deadline::now() - seconds;
  }
  ring_alarm(Alarm::silence);
}

void end_silence(int rank, Silence::State outcome) {
  {
    const std::lock_guard lock(all_silences->mutex);
    const auto found = all_silences->by_rank.find(rank);
    if (found == all_silences->by_rank.end()) return;
    auto& [silence, since] = found->second;
    silence.state = outcome;
    silence.seconds = Deadline::now() - since;
  }
  ring_alarm(Alarm::silence);
}

std::vector<Silence> silences() {
  const std::lock_guard lock(all_silences->mutex);
  std::vector<Silence> all;
  for (const auto& [rank, entry] : all_silences->by_rank) {
    all.push_back(entry.first);
    if (entry.first.state == Silence::State::silent) all.back().seconds = Deadline::now() - entry.second;
  }
  return all;
}

}  // namespace pycoll::trace

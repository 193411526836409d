#include "transport/shm/process_table.h"

#include <algorithm>
#include <cmath>

#include "core/deadline.h"
#include "transport/cgroup.h"

namespace pycoll::shm {
namespace {

// Seconds from one process's turn to the next one's: inspections then take a few percent of one core of the node.
constexpr double kTurnSeconds = 0.0005;
constexpr double kLongestSweep = 1, kFreshSeconds = 0.04;
constexpr double kSweepsPerFreezer = 4;  // Reading a freezer costs several inspections.
// If nobody has inspected a stopped process for so long, perhaps because all were stopped, its time begins anew.
constexpr double kLongestGap = 1.2;

bool has_ended(ProcessState state) {
  return state == ProcessState::died || state == ProcessState::replaced;
}

}  // namespace

size_t ProcessTable::bytes(int size) {
  return sizeof(Head) + size_t(size) * sizeof(Entry);
}

ProcessTable::ProcessTable(std::byte* at, const Peers& peers)
    : peers_(peers),
      head_(reinterpret_cast<Head*>(at)),
      entries_(reinterpret_cast<Entry*>(head_ + 1)),
      turn_seconds_(std::min(kTurnSeconds, kLongestSweep / peers.size())) {}

void ProcessTable::sweep() {
  int64_t taken = head_->turn.load();
  const auto now = int64_t(Deadline::now() / turn_seconds_);
  if (taken == now || !head_->turn.compare_exchange_strong(taken, now)) return;
  // A turn in the future is that of a rank in another time namespace.
  const int64_t due = taken < now ? std::min<int64_t>(now - taken, peers_.size()) : peers_.size();
  for (int64_t i = 0; i < due; ++i) inspect(int((now + peers_.size() - i) % peers_.size()));
}

void ProcessTable::refresh(int rank) {
  if (std::abs(Deadline::now() - entries_[rank].inspected) >= kFreshSeconds) inspect(rank);
}

void ProcessTable::inspect(int rank) {
  Entry& entry = entries_[rank];
  const ProcessId id = peers_.member(rank).process;
  ProcessState before = entry.state;
  if (id.pid == 0 || has_ended(before)) return;
  const double now = Deadline::now(), gap = now - entry.inspected.exchange(now);
  ProcessState state = state_of(id);
  // Only the first rank to inspect a running process in each interval reads its freezer.
  const double interval = std::max(kFreezerInterval, kSweepsPerFreezer * turn_seconds_ * peers_.size());
  const bool is_due = before == ProcessState::stopped || std::abs(gap) > std::fmod(now, interval);
  if (state == ProcessState::running && is_due && is_frozen(id.pid)) state = ProcessState::stopped;
  const bool stays = before == ProcessState::stopped && state == before && std::abs(gap) <= kLongestGap;
  entry.seconds_stopped = stays ? entry.seconds_stopped + gap : 0;
  // Another rank may have seen the end meanwhile, which is final.
  while (!has_ended(before) && !entry.state.compare_exchange_weak(before, state)) {
  }
  if (state != ProcessState::running) note_news();
}

const char* ProcessTable::end(int rank) const {
  const ProcessState state = entries_[rank].state;
  return state == ProcessState::died ? kDied : state == ProcessState::replaced ? kReplaced : nullptr;
}

bool ProcessTable::stopped(int rank) {
  const auto is_held = [&] {
    const ProcessState state = entries_[rank].state;
    return state == ProcessState::stopped || state == ProcessState::traced;
  };
  if (is_held()) refresh(rank);
  return is_held();
}

double ProcessTable::seconds_stopped(int rank) {
  const Entry& entry = entries_[rank];
  return stopped(rank) && entry.state == ProcessState::stopped ? entry.seconds_stopped.load() : -1;
}

}  // namespace pycoll::shm

#include "transport/process.h"

#include <poll.h>
#include <signal.h>
#include <unistd.h>

#include <atomic>
#include <cerrno>
#include <fstream>
#include <map>
#include <mutex>
#include <optional>
#include <sstream>
#include <utility>

#include "transport/cgroup.h"
#include "transport/pidfd.h"

namespace pycoll {
namespace {

constexpr std::chrono::milliseconds kSeldom{250};  // between two checks that cost more than a poll
constexpr std::chrono::milliseconds kOften{40};    // between two checks for a stopped process

struct Stat {
  char state = 0;  // 0: no such process
  uint64_t started = 0;
  uint32_t program = 0;  // 0 if it is not reported

  // Whether this is another process that has reused the pid of `id`. A process that could not read its own entry in
  // /proc has no start time.
  bool is_newer_than(const ProcessId& id) const { return id.started != 0 && started != id.started; }
  bool shows_end_of(const ProcessId& id) const {
    return state == 0 || state == 'Z' || state == 'X' || is_newer_than(id);
  }
  bool shows_exec_of(const ProcessId& id) const { return program && id.program && program != id.program; }
};

// Hashes the code and stack addresses, which change with exec. If they are not random or the hashes collide, only the
// deadline reveals an exec. Ranks exchange the hash, so it is too short to give the addresses away.
uint32_t program_at(uint64_t code, uint64_t stack) {
  return stack ? uint32_t((code * 31 + stack) * 0x9e3779b97f4a7c15u >> 48) + 1 : 0;
}

// Parses the fields of /proc/<pid>/stat after the command, which may itself hold blanks and parentheses. Returns
// nullopt if the process is there and they cannot be read: /proc is hidden or not mounted, or this process is out of
// file descriptors.
std::optional<Stat> stat_of(int pid) {
  std::ifstream file("/proc/" + std::to_string(pid) + "/stat");
  std::string line;
  std::getline(file, line);
  const size_t close = line.rfind(')');
  if (close == std::string::npos) return kill(pid, 0) != 0 && errno == ESRCH ? std::optional(Stat{}) : std::nullopt;
  std::istringstream fields(line.substr(close + 1));
  Stat stat;
  fields >> stat.state;
  std::string skipped;
  for (int field = 4; field < 22; ++field) fields >> skipped;
  fields >> stat.started;
  uint64_t code = 0, stack = 0;
  fields >> skipped >> skipped >> skipped >> code >> skipped >> stack;
  stat.program = program_at(code, stack);
  return stat;
}

bool has_exited(int pidfd) {
  pollfd entry{pidfd, POLLIN, 0};
  return poll(&entry, 1, 0) == 1;
}

}  // namespace

ProcessId own_process() {
  const int pid = int(getpid());
  const Stat stat = stat_of(pid).value_or(Stat{});
  return {pid, stat.started, stat.program};
}

ProcessState state_of(ProcessId id) {
  const auto stat = stat_of(id.pid);
  if (!stat) {  // Without /proc only a pidfd tells of a process that has ended and is not reaped yet.
    const int pidfd = open_pidfd(id.pid);
    if (pidfd < 0) return ProcessState::running;
    const bool exited = has_exited(pidfd);
    close(pidfd);
    return exited ? ProcessState::died : ProcessState::running;
  }
  if (stat->shows_end_of(id)) return ProcessState::died;
  if (stat->shows_exec_of(id)) return ProcessState::replaced;
  return stat->state == 'T' ? ProcessState::stopped : stat->state == 't' ? ProcessState::traced : ProcessState::running;
}

Process::Process(ProcessId id, Watch watch) : id_(id) {
  if (watch == Watch::by_pidfd) pidfd_ = open_pidfd(id.pid);  // Without a pidfd, /proc is used.
  const auto stat = stat_of(id.pid);
  gone_at_start_ = stat && (stat->state == 0 || stat->is_newer_than(id));
  if (stat && !id.program) id_.program = stat->program;
}

Process::~Process() {
  if (pidfd_ >= 0) close(pidfd_);
}

Process::Process(Process&& other) noexcept {
  *this = std::move(other);
}

Process& Process::operator=(Process&& other) noexcept {
  std::swap(id_, other.id_);
  std::swap(pidfd_, other.pidfd_);
  std::swap(gone_at_start_, other.gone_at_start_);
  return *this;
}

const char* Process::end() {
  if (id_.pid == 0) return nullptr;
  if (gone_at_start_) return kDied;
  if (pidfd_ >= 0 ? has_exited(pidfd_) : state_of(id_) == ProcessState::died) return kDied;
  return replaced() ? kReplaced : nullptr;
}

bool Process::replaced() {
  const auto now = std::chrono::steady_clock::now();
  if (now - looked_ < kSeldom) return false;
  looked_ = now;
  const auto stat = stat_of(id_.pid);
  return stat && stat->shows_exec_of(id_);
}

bool Process::stopped_for(double seconds) {
  const auto now = std::chrono::steady_clock::now();
  if (now - looked_stopped_ < kOften) return false;
  looked_stopped_ = now;
  return seconds_stopped() >= seconds;
}

double Process::seconds_stopped() const {
  struct Stop {
    std::chrono::steady_clock::time_point since, seen;
  };
  static std::mutex mutex;
  static auto& stops = *new std::map<int, Stop>;  // by pid; threads may look while the process ends
  static std::atomic<bool> any;
  const auto stat = id_.pid ? stat_of(id_.pid) : std::nullopt;
  const bool stopped = stat && (stat->state == 'T' || (stat->state != 't' && is_frozen(id_.pid)));
  if (!stopped && !any) return -1;
  const std::lock_guard lock(mutex);
  const auto now = std::chrono::steady_clock::now();
  std::erase_if(stops, [&](const auto& stop) { return now - stop.second.seen > 5 * kOften; });
  if (stopped)
    stops.try_emplace(id_.pid, Stop{now, now}).first->second.seen = now;
  else
    stops.erase(id_.pid);
  any = !stops.empty();
  return stopped ? std::chrono::duration<double>(now - stops.at(id_.pid).since).count() : -1;
}

bool Process::stopped() const {
  if (id_.pid == 0) return false;
  const auto stat = stat_of(id_.pid);
  return stat && (stat->state == 'T' || stat->state == 't' || is_frozen(id_.pid));
}

}  // namespace pycoll

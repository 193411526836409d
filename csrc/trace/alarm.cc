#include "trace/alarm.h"

#include <sys/socket.h>

#include <atomic>
#include <cerrno>
#include <csignal>
#include <utility>

namespace pycoll::trace {
namespace {

std::atomic<int> alarm_socket{-1};
struct sigaction earlier_action;

bool had_handler() {
  return earlier_action.sa_handler != SIG_DFL && earlier_action.sa_handler != SIG_IGN;
}

void on_user_signal(int number, siginfo_t* info, void* context) {
  ring_alarm(Alarm::signal);
  if (!had_handler()) return;
  if (earlier_action.sa_flags & SA_SIGINFO) return earlier_action.sa_sigaction(number, info, context);
  earlier_action.sa_handler(number);
}

}  // namespace

void set_alarm(int socket) {
  alarm_socket = socket;
  static bool handles = false;
  if (socket < 0 || std::exchange(handles, true)) return;
  sigaction(SIGUSR1, nullptr, &earlier_action);
  struct sigaction action = earlier_action;
  action.sa_sigaction = on_user_signal;
  action.sa_flags |= SA_SIGINFO | (had_handler() ? 0 : SA_RESTART);
  sigaction(SIGUSR1, &action, nullptr);
}

void ring_alarm(Alarm why) {
  const int before = errno;
  if (const int socket = alarm_socket; socket >= 0) send(socket, &why, 1, MSG_DONTWAIT | MSG_NOSIGNAL);
  errno = before;
}

}  // namespace pycoll::trace

// Connections that the link has accepted for one group, on their way to the group's transport; and how its threads are
// woken for them, and for news.
#pragma once
#include <mutex>
#include <utility>
#include <vector>

#include "transport/tcp/epoll.h"
#include "transport/tcp/hello.h"
#include "transport/tcp/signal.h"
#include "transport/tcp/socket.h"

namespace pycoll::tcp {

class Visits : public Signal {
 public:
  // For the group's transport. Made with the group, while ranks still tell each other what went wrong.
  Epoll& epoll() { return epoll_; }
  void add(const Hello& hello, Socket socket) {
    {
      const std::lock_guard lock(mutex_);
      waiting_.emplace_back(hello, std::move(socket));
    }
    notify();
  }
  std::vector<std::pair<Hello, Socket>> take() {
    const std::lock_guard lock(mutex_);
    return std::exchange(waiting_, {});
  }

 private:
  Epoll epoll_;
  std::mutex mutex_;
  std::vector<std::pair<Hello, Socket>> waiting_;
};

}  // namespace pycoll::tcp

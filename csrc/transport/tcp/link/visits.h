// A queue of the connections that the link has accepted for one group's transport, with the signal that wakes the
// transport's threads.
#pragma once
#include <atomic>
#include <functional>
#include <memory>
#include <mutex>
#include <utility>
#include <vector>

#include "transport/peers.h"
#include "transport/tcp/socket/epoll.h"
#include "transport/tcp/socket/hello.h"
#include "transport/tcp/socket/signal.h"

namespace pycoll::tcp {

class Connection;

class AcceptQueue : public Signal {
 public:
  struct AcceptedConnection {
    int from;  // rank of the link
    Description description;
    std::shared_ptr<Connection> connection;
  };

  // Returns the transport's epoll. It is created with the group, while ranks can still exchange set-up errors.
  Epoll& epoll() { return epoll_; }
  void add(AcceptedConnection visit) {
    put(waiting_, std::move(visit));
    if (abandoned_) abandon();
  }
  // Closes new connections, except for membership traffic, so that their senders learn that nobody reads.
  void abandon() {
    abandoned_ = true;
    const std::lock_guard lock(mutex_);
    std::erase_if(waiting_,
                  [](const AcceptedConnection& visit) { return visit.description.traffic != Traffic::membership; });
  }
  std::vector<AcceptedConnection> take() { return take(waiting_); }
  // Wakes the transport for a connection that has work which its socket will not signal.
  void wake(uint64_t name) { put(woken_, name); }
  std::vector<uint64_t> take_woken() { return take(woken_); }

  // A callback that the link's thread runs when a connection's data have arrived. It is set before any is watched.
  std::function<void(uint64_t name, LastTransferTimes moved)> on_progress;

 private:
  template <class T>
  void put(std::vector<T>& list, T item) {
    {
      const std::lock_guard lock(mutex_);
      list.push_back(std::move(item));
    }
    notify();
  }
  template <class T>
  std::vector<T> take(std::vector<T>& list) {
    const std::lock_guard lock(mutex_);
    return std::exchange(list, {});
  }

  Epoll epoll_;
  std::atomic<bool> abandoned_{false};
  std::mutex mutex_;
  std::vector<AcceptedConnection> waiting_;
  std::vector<uint64_t> woken_;
};

}  // namespace pycoll::tcp

// Connections that the link has accepted for one group, on their way to the group's transport; and how its threads are
// woken for them, and for news.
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

class Visits : public Signal {
 public:
  struct Visit {
    int from;  // rank of the link
    Description description;
    std::shared_ptr<Connection> connection;
  };

  // For the group's transport. Made with the group, while ranks still tell each other what went wrong.
  Epoll& epoll() { return epoll_; }
  void add(Visit visit) {
    put(waiting_, std::move(visit));
    if (abandoned_) abandon();
  }
  // Connections for operations are closed from now on, so that their senders learn that nobody reads.
  void abandon() {
    abandoned_ = true;
    const std::lock_guard lock(mutex_);
    std::erase_if(waiting_, [](const Visit& visit) { return visit.description.traffic != Traffic::membership; });
  }
  std::vector<Visit> take() { return take(waiting_); }
  // The connection of that name has something to do that its socket will not tell.
  void wake(uint64_t name) { put(woken_, name); }
  std::vector<uint64_t> take_woken() { return take(woken_); }

  // The link's thread calls it when data of the connection of that name have arrived. It is set before any is watched.
  std::function<void(uint64_t name, Moved moved)> on_progress;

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
  std::vector<Visit> waiting_;
  std::vector<uint64_t> woken_;
};

}  // namespace pycoll::tcp

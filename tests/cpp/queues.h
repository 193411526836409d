// The least that a transport has to be: queues between threads. No memory is shared, and nobody is woken.
#pragma once
#include <cstring>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <thread>
#include <tuple>
#include <vector>

#include "transport/transport.h"

namespace queues {

using namespace pycoll;

// What the threads have in common: messages that were sent and not received, and the first failure.
struct Post {
  std::mutex mutex;
  std::map<std::tuple<int, int, Traffic>, std::deque<std::vector<std::byte>>> messages;  // by sender, receiver, class
  FirstFailure first_failure{};
};

class QueuePeers final : public Peers {
 public:
  QueuePeers(int rank, std::vector<Member> members, std::shared_ptr<Post> post)
      : Peers(rank, std::move(members), &status_, &post->first_failure), post_(std::move(post)) {}

 private:
  PeerStatus status_{};
  std::shared_ptr<Post> post_;
};

class QueueTransport : public Transport {
 public:
  QueueTransport(std::shared_ptr<Post> post, int rank, std::vector<Member> members)
      : Transport(rank, int(members.size())), post_(post), peers_(rank, std::move(members), std::move(post)) {}

  std::string name() const override { return "queues"; }
  Peers& peers() override { return peers_; }

  Ticket post_send(int peer, ConstBytes bytes, Traffic traffic) override {
    const std::lock_guard lock(post_->mutex);
    post_->messages[{rank(), peer, traffic}].emplace_back(bytes.begin(), bytes.end());
    return 0;  // sent
  }
  Ticket post_recv(int peer, Bytes bytes, Traffic traffic) override {
    receives_[++last_] = {bytes, {peer, rank(), traffic}};
    return last_;
  }
  bool test(Ticket ticket) override {
    progress();
    return !receives_.contains(ticket);
  }
  void wait(Ticket ticket, Deadline deadline) override {
    const auto receive = receives_.find(ticket);
    if (receive == receives_.end()) return;
    wait_until([&] { return test(ticket); }, std::get<0>(receive->second.queue), deadline);
  }
  void wait_until(const std::function<bool()>& ready, int peer, Deadline deadline) override {
    while (!ready()) {
      run_progress_hook();
      std::this_thread::yield();
      peers_.check({peer}, ready);
      peers_.poll_long_wait();
      if (deadline.passed() && !ready()) peers_.expire({peer});
    }
  }
  void abandon() override { receives_.clear(); }

 private:
  struct Receive {
    Bytes to;
    std::tuple<int, int, Traffic> queue;
  };

  // Receives of one queue are served in the order posted.
  void progress() {
    const std::lock_guard lock(post_->mutex);
    for (auto it = receives_.begin(); it != receives_.end();) {
      auto& [to, key] = it->second;
      std::deque<std::vector<std::byte>>& queue = post_->messages[key];
      if (queue.empty()) {
        ++it;
        continue;
      }
      PYCOLL_CHECK_AS(TransportError, queue.front().size() == to.size(), "queues: got ", queue.front().size(),
                      " bytes, wanted ", to.size());
      if (!to.empty()) std::memcpy(to.data(), queue.front().data(), to.size());
      queue.pop_front();
      it = receives_.erase(it);
    }
  }

  std::shared_ptr<Post> post_;
  QueuePeers peers_;
  std::map<Ticket, Receive> receives_;  // not served yet; 0 is of every send
  Ticket last_ = 0;
};

}  // namespace queues

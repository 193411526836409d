#include "predict/timing.h"

#include <algorithm>
#include <deque>

#include "core/error.h"

namespace pycoll::predict {
namespace {

// One rank's time, and that of its link, which carries its messages one after the other.
class Timeline {
 public:
  Timeline(const Schedule& schedule, const Speeds& speeds)
      : job_(schedule.job), rails_(schedule.rails), speeds_(speeds) {}

  void advance(const Event& event) {
    switch (event.kind) {
      case Event::Kind::post_send: return send(event);
      case Event::Kind::post_recv: return receive(event);
      case Event::Kind::wait: return wait(event.ticket);
      case Event::Kind::task: return work(double(event.bytes) * speeds_.tasks[size_t(event.peer)]);
      default: return;
    }
  }
  Timing timing() const { return {std::max(now_, last_arrival_), kernels_, bytes_}; }

 private:
  // An unmatched send or receive. `time` is when a send arrives, or when a receive was posted.
  struct Unmatched {
    Event event;
    double time;
  };
  using Queue = std::deque<Unmatched>;

  // Finds a message within a factor of two of `bytes`. Chunks differ by an element, and sparse payloads by more, but a
  // header must not be matched with its payload.
  static Queue::iterator find_similar_size(Queue& queue, size_t bytes) {
    return std::ranges::find_if(queue, [&](const Unmatched& other) {
      return other.event.bytes <= 2 * bytes && bytes <= 2 * other.event.bytes;
    });
  }
  static Queue::iterator find(Queue& queue, size_t ticket) {
    return std::ranges::find_if(queue, [&](const Unmatched& other) { return other.event.ticket == ticket; });
  }
  double& end_of(size_t ticket) {
    if (ticket >= ends_.size()) ends_.resize(2 * ticket + 1);
    return ends_[ticket];
  }
  void work(double seconds) {
    now_ += seconds;
    kernels_ += seconds;
  }
  // Returns the share of a node's ranks that use its link if every rank sends to the one `peer` ranks above it.
  double crossing(int peer) const {
    if (rails_) return peer < job_.per_node ? 0 : double(rails_) / job_.per_node;
    if (peer < job_.per_node && last_source_ < job_.per_node) return 0;
    return double(std::min({peer, job_.ranks() - peer, job_.per_node})) / job_.per_node;
  }

  void send(const Event& event) {
    const double bytes = double(event.bytes) * crossing(event.peer);
    double arrival;
    if (crossing(event.peer) == 0) {
      work(double(event.bytes) * speeds_.inside);
      arrival = end_of(event.ticket) = now_;
    } else {
      // If a connection is still busy when another begins, both share the link until it is idle.
      has_several_targets_ =
          link_free_at_ + speeds_.latency > now_ && (has_several_targets_ || event.peer != last_target_);
      link_free_at_ = end_of(event.ticket) =
          std::max(link_free_at_, now_) + bytes / (has_several_targets_ ? speeds_.spread : speeds_.bandwidth);
      arrival = last_arrival_ = link_free_at_ + speeds_.latency;
      last_target_ = event.peer;
      bytes_ += bytes;
    }
    const auto receiving = find_similar_size(receives_, event.bytes);
    if (receiving == receives_.end()) return sends_.push_back({event, arrival});
    end_of(receiving->event.ticket) = arrival;
    receives_.erase(receiving);
  }

  void receive(const Event& event) {
    last_source_ = event.peer;
    const auto sending = find_similar_size(sends_, event.bytes);
    if (sending == sends_.end()) return receives_.push_back({event, now_});
    end_of(event.ticket) = sending->time;
    sends_.erase(sending);
  }

  void wait(size_t ticket) {
    if (const auto sending = find(sends_, ticket); sending != sends_.end()) sends_.erase(sending);
    if (const auto receiving = find(receives_, ticket); receiving != receives_.end()) {
      // This rank sends no message of similar size. So the sender is assumed to send when this rank posted the receive,
      // but not before it has received what this rank last sent it.
      const Event& event = receiving->event;
      const double bytes = double(event.bytes), share = crossing(event.peer);
      const double left = std::max(receiving->time, event.peer == last_target_ ? last_arrival_ : 0);
      end_of(ticket) =
          left + (share == 0 ? bytes * speeds_.inside : speeds_.latency + bytes * share / speeds_.bandwidth);
      receives_.erase(receiving);
    }
    now_ = std::max(now_, end_of(ticket));
  }

  const Job& job_;
  const int rails_;
  const Speeds& speeds_;
  double now_ = 0, link_free_at_ = 0, last_arrival_ = 0;  // link_free_at_: when the link has sent all that was posted
  double kernels_ = 0, bytes_ = 0;
  int last_source_ = 0, last_target_ = 0;
  bool has_several_targets_ = false;
  Queue sends_, receives_;
  std::vector<double> ends_;  // by ticket
};

}  // namespace

Timing timing_of(const Schedule& schedule, const Speeds& speeds) {
  PYCOLL_CHECK(schedule.rank == 0, "timing: got the schedule of rank ", schedule.rank, ", wanted that of rank 0");
  Timeline timeline(schedule, speeds);
  for (const Event& event : schedule.events) timeline.advance(event);
  return timeline.timing();
}

}  // namespace pycoll::predict

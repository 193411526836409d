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
  // One end of a message whose like has not been posted yet. time: of a send its arrival, of a receive its posting.
  struct Unpaired {
    Event event;
    double time;
  };
  using Queue = std::deque<Unpaired>;

  // Chunks differ by an element, and sparse payloads by more; a header and its payload are not to be confused.
  static Queue::iterator like(Queue& queue, size_t bytes) {
    return std::ranges::find_if(
        queue, [&](const Unpaired& other) { return other.event.bytes <= 2 * bytes && bytes <= 2 * other.event.bytes; });
  }
  static Queue::iterator find(Queue& queue, size_t ticket) {
    return std::ranges::find_if(queue, [&](const Unpaired& other) { return other.event.ticket == ticket; });
  }
  double& end_of(size_t ticket) {
    if (ticket >= ends_.size()) ends_.resize(2 * ticket + 1);
    return ends_[ticket];
  }
  void work(double seconds) {
    now_ += seconds;
    kernels_ += seconds;
  }
  // If every rank sends so far, this share of a node's ranks sends to another node, and has its link for themselves.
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
      // A connection that is still busy when another begins shares the lines with it until all is quiet.
      spreads_ = free_ + speeds_.latency > now_ && (spreads_ || event.peer != last_target_);
      free_ = end_of(event.ticket) = std::max(free_, now_) + bytes / (spreads_ ? speeds_.spread : speeds_.bandwidth);
      arrival = last_arrival_ = free_ + speeds_.latency;
      last_target_ = event.peer;
      bytes_ += bytes;
    }
    const auto receiving = like(receives_, event.bytes);
    if (receiving == receives_.end()) return sends_.push_back({event, arrival});
    end_of(receiving->event.ticket) = arrival;
    receives_.erase(receiving);
  }

  void receive(const Event& event) {
    last_source_ = event.peer;
    const auto sending = like(sends_, event.bytes);
    if (sending == sends_.end()) return receives_.push_back({event, now_});
    end_of(event.ticket) = sending->time;
    sends_.erase(sending);
  }

  void wait(size_t ticket) {
    if (const auto sending = find(sends_, ticket); sending != sends_.end()) sends_.erase(sending);
    if (const auto receiving = find(receives_, ticket); receiving != receives_.end()) {
      // This rank sends nothing like it. Its sender is as far in the algorithm as this rank was when it asked, but not
      // before it has what this rank has just sent it.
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
  double now_ = 0, free_ = 0, last_arrival_ = 0;  // free_: when the link has sent all that was posted
  double kernels_ = 0, bytes_ = 0;
  int last_source_ = 0, last_target_ = 0;
  bool spreads_ = false;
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

// A discrete-event simulation: the rank whose clock is furthest behind takes its next step.
#include <algorithm>
#include <map>
#include <queue>

#include "core/error.h"
#include "predict/timing.h"

namespace pycoll::predict {
namespace {

class Replay {
 public:
  Replay(std::span<const Schedule* const> schedules, const Speeds& speeds)
      : schedules_(schedules), job_(schedules[0]->job), speeds_(speeds) {}

  Timing run() {
    for (int rank = 0; rank < job_.ranks(); ++rank) ready_.emplace(0, rank);
    while (!ready_.empty()) {
      const int rank = ready_.top().second;
      ready_.pop();
      Rank& state = ranks_[size_t(rank)];
      const std::vector<Event>& events = schedules_[size_t(rank)]->events;
      state.blocked = state.next < events.size() && !step(rank, events[state.next]);
      if (!state.blocked && ++state.next < events.size()) ready_.emplace(-state.now, rank);
    }
    for (const Rank& state : ranks_) {
      PYCOLL_CHECK(!state.blocked, "replay: a rank waits for a message that no schedule sends");
      total_.seconds = std::max(total_.seconds, state.now);
      total_.kernels = std::max(total_.kernels, state.kernels);
    }
    return total_;
  }

 private:
  // The completion times of the messages from one rank to another, and how many of them have been posted.
  struct Ends {
    std::vector<double> times;
    size_t posted = 0;
  };
  struct Rank {
    double now = 0, kernels = 0;
    size_t next = 0;
    bool blocked = false;
    Ends sends;
    std::map<int, Ends> arrivals;  // by source
    std::map<size_t, std::pair<const Ends*, size_t>> tickets;

    void post(size_t ticket, Ends& ends) { tickets[ticket] = {&ends, ends.posted++}; }
    void work(double seconds) {
      now += seconds;
      kernels += seconds;
    }
  };

  // Executes one event. Returns false if the rank waits for a message that has not been sent yet.
  bool step(int rank, const Event& event) {
    Rank& state = ranks_[size_t(rank)];
    if (event.kind == Event::Kind::post_send) send(rank, event);
    if (event.kind == Event::Kind::post_recv) state.post(event.ticket, state.arrivals[event.peer]);
    if (event.kind == Event::Kind::task) state.work(double(event.bytes) * speeds_.tasks[size_t(event.peer)]);
    if (event.kind != Event::Kind::wait) return true;
    const auto [ends, index] = state.tickets.at(event.ticket);
    if (index >= ends->times.size()) return false;
    state.now = std::max(state.now, ends->times[index]);
    state.tickets.erase(event.ticket);
    return true;
  }

  // A node's link carries one message at a time in each direction.
  void send(int rank, const Event& event) {
    Rank &sender = ranks_[size_t(rank)], &receiver = ranks_[size_t(event.peer)];
    const size_t from = size_t(rank / job_.per_node), to = size_t(event.peer / job_.per_node);
    if (from == to) sender.work(double(event.bytes) * speeds_.inside);
    double left = sender.now, arrived = sender.now;
    if (from != to) {
      const double seconds = double(event.bytes) / (speeds_.spread * job_.per_node);
      left = uplinks_[from] = std::max(uplinks_[from], sender.now) + seconds;
      downlinks_[to] = std::max(downlinks_[to], sender.now) + seconds;
      arrived = std::max(left, downlinks_[to]) + speeds_.latency;
      total_.bytes += double(event.bytes) / job_.ranks();
    }
    sender.post(event.ticket, sender.sends);
    sender.sends.times.push_back(left);
    receiver.arrivals[rank].times.push_back(arrived);
    if (receiver.blocked) ready_.emplace(-receiver.now, event.peer);
    receiver.blocked = false;
  }

  const std::span<const Schedule* const> schedules_;
  const Job& job_;
  const Speeds& speeds_;
  std::vector<Rank> ranks_ = std::vector<Rank>(schedules_.size());
  std::vector<double> uplinks_ = std::vector<double>(size_t(job_.nodes)), downlinks_ = uplinks_;  // when each is free
  std::priority_queue<std::pair<double, int>> ready_;  // ranks, by their negated clocks
  Timing total_;
};

}  // namespace

Timing replay(std::span<const Schedule* const> schedules, const Speeds& speeds) {
  bool complete = !schedules.empty();
  for (int rank = 0; const Schedule* schedule : schedules)
    complete &= schedule && schedule->rank == rank++ && size_t(schedule->job.ranks()) == schedules.size();
  PYCOLL_CHECK(complete, "replay: wanted the schedule of every rank of one job, in rank order");
  return Replay(schedules, speeds).run();
}

}  // namespace pycoll::predict

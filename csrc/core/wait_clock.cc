#include "core/wait_clock.h"

#include <pthread.h>

#include <mutex>
#include <vector>

#include "core/deadline.h"

namespace pycoll {
namespace {

// The subscribers are told at most once in so many seconds, and less often if they are very many.
constexpr double kNotifyInterval = 0.015, kNotifyIntervalPerSubscriber = 5e-4;

struct Subscribers {
  std::mutex mutex;
  std::vector<std::weak_ptr<WaitClock::Subscriber>> all;
  double ticked = 0;
};

// Returns the list of subscribers. It is never destroyed, because threads still wait while the process exits. A fork
// has no communicators.
Subscribers& subscribers() {
  static Subscribers* own = [] {
    pthread_atfork(nullptr, nullptr, [] { own = new Subscribers; });
    return new Subscribers;
  }();
  return *own;
}

}  // namespace

std::atomic<double> WaitClock::waited_{0}, WaitClock::last_wait_{0};

void WaitClock::subscribe(std::weak_ptr<Subscriber> subscriber) {
  const std::lock_guard lock(subscribers().mutex);
  std::erase_if(subscribers().all, [](const auto& each) { return each.expired(); });
  subscribers().all.push_back(std::move(subscriber));
}

void WaitClock::tick(double seconds) {
  Subscribers& own = subscribers();
  std::unique_lock lock(own.mutex);
  const double now = Deadline::now();
  waited_ = waited_ + std::min(seconds, now - own.ticked);
  if (seconds > 0) own.ticked = now;
  if (now - last_wait_ < std::max(kNotifyInterval, kNotifyIntervalPerSubscriber * double(own.all.size()))) return;
  last_wait_ = now;
  const auto all = own.all;
  lock.unlock();  // A subscriber may log, which takes Python's lock.
  for (const auto& each : all)
    if (const auto subscriber = each.lock()) subscriber->on_wait();
}

uint64_t WaitClock::operations() {
  const std::lock_guard lock(subscribers().mutex);
  uint64_t sum = 0;
  for (const auto& each : subscribers().all)
    if (const auto subscriber = each.lock()) sum += subscriber->operations();
  return sum;
}

}  // namespace pycoll

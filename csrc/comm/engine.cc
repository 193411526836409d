#include "comm/engine.h"

#include <system_error>
#include <utility>

#include "comm/footprint.h"
#include "core/background.h"
#include "core/error.h"

namespace pycoll {
namespace {

constexpr int kPollsBeforeSleep = 200;  // the polls for messages under way before the thread sleeps
// The thread's longest sleep, in seconds. Nobody notifies it when a peer dies or a deadline passes.
constexpr double kLongestSleep = 0.02;

using namespace std::chrono_literals;
constexpr auto kDeferredCheckInterval = 1ms;  // the interval at which the thread checks for deferred calls
constexpr auto kLinger = 20ms;  // how long it keeps checking after the last one, since waking it is a system call
constexpr auto kUnattendedAfter = 100us;  // After this long, a deferred call counts as one that nobody waits for.
constexpr auto kSpin = 20us;              // how long a waiting caller spins before it yields its core
constexpr auto kDrive = 200us;            // After this long, the caller leaves its operation to the thread and sleeps.
// A yield that takes this long has given the core to a thread that computes, and no message moves meanwhile. A sleeper
// gets the core back when it is woken, so for a while the thread then sleeps whenever the program computes.
constexpr auto kSlowYield = 500us;
constexpr auto kNoYields = 2s;
constexpr size_t kMostDeferred = 16;
// Polling sockets costs more than posting a message, so a program that posts many in a row polls once per this many.
constexpr unsigned kPostsPerPoll = 32;
// Each short call earns one credit. One that was deferred in vain costs kMissPenalty, because its delay cancels the
// gain of that many others.
constexpr int kMissPenalty = 64, kMostCredit = 4 * kMissPenalty;

bool is_interrupt(const std::exception_ptr& error) {
  try {
    if (error) std::rethrow_exception(error);
  } catch (const Interrupted&) {
    return true;
  } catch (...) {
  }
  return false;
}

}  // namespace

Engine::Engine(Execute execute, Poll poll, AllCame all_came, Context context)
    : execute_(std::move(execute)),
      poll_(std::move(poll)),
      all_came_(std::move(all_came)),
      wakeup_(context.world),
      node_wakeup_(context.node),
      rank_(context.rank),
      world_rank_(context.world_rank),
      trace_(std::move(context.trace)),
      is_stalled_(std::move(context.is_stalled)) {}

Engine::~Engine() {
  stop(0);
}

void Engine::wake() {
  {
    const std::lock_guard lock(mutex_);
  }  // A waiter that has tested its condition is asleep by now.
  changed_.notify_all();
}

template <class Ready>
bool Engine::wait(std::unique_lock<std::mutex>& lock, double seconds, Ready&& ready) {
  waiters_.fetch_add(1);
  heavy_fence();
  const auto end = Clock::now() + std::chrono::duration<double>(std::min(seconds, Work::kForever));
  const bool is_ready = changed_.wait_until(lock, end, ready);
  waiters_.fetch_sub(1);
  return is_ready;
}

void Engine::check_not_nested(std::string_view operation) const {
  PYCOLL_CHECK_AS(Error, !InlineCall::is_inside(is_stalled_), operation, ": rank ", world_rank_,
                  " cannot use this group from inside one of its own calls",
                  is_in_handler() ? ", which a signal interrupted while a peer was stopped or unreachable" : "");
}

// Starts the thread if necessary, and returns whether it is available. The caller must hold the lock.
bool Engine::try_to_start() {
  try {
    if (!stopping_ && !thread_.joinable()) thread_ = std::thread([this] { loop(); });
    return !stopping_;
  } catch (const std::system_error&) {
    return false;
  }
}

// Passes `rest_` to the engine's thread. If none can start, the caller runs it, and its signal handlers have to wait.
void Engine::hand_over() {
  std::unique_lock lock(mutex_);
  is_handed_over_ = try_to_start();
  if (is_handed_over_) return changed_.notify_all();
  lock.unlock();
  std::exchange(rest_, nullptr)();
  release();
}

// Polls once if nobody else does. The thread goes on with the messages that this has begun to buffer.
void Engine::on_wait() {
  std::unique_lock lock(mutex_);
  if (stopping_ || pending_ || !queue_.empty() || busy_.exchange(true)) return;
  step_as_caller(lock, false);
  pending_ = pending_ && try_to_start();
  leave(lock, false);
}

void Engine::enqueue(Call&& call, std::shared_ptr<Work> work, bool is_short) {
  work->set_driver(weak_from_this());
  if (is_short) work->set_short();
  const bool is_message = point_to_point(call.kind), runs_next = call.runs_next;
  std::unique_lock lock(mutex_);
  PYCOLL_CHECK(!stopping_, name_of(call.kind), ": the communicator is closed");
  // The thread starts first, so that nothing is queued if that fails.
  if (!thread_.joinable()) thread_ = std::thread([this] { loop(); });
  queue_.insert(runs_next ? queue_.begin() : queue_.end(), {std::move(call), std::move(work)});
  if (queued_.fetch_add(1) > 0 && queue_.size() == 1) has_new_front_ = true;
  if (is_short) credit_ = std::min(credit_ + 1, kMostCredit);
  if (is_short && is_message && ++posted_ >= kPostsPerPoll) touched_ = Clock::now();
  if (is_short && is_message && queue_.size() == 1 && !busy_.exchange(true))
    step_as_caller(lock, true, posted_ < kPostsPerPoll || posted_ % kPostsPerPoll == 0);
  else if (is_message)
    has_new_messages_ = true;
  // An operation that sleeps has to start this message, or to make way for this collective.
  if (busy_ && !stopping_)
    for (Wakeup* wakeup : {wakeup_, node_wakeup_})
      if (wakeup) wakeup->notify();
  leave(lock, is_short && !runs_next && credit_ > 0 && queue_.size() <= kMostDeferred);
}

// Takes the first queued message, if it may start. Messages keep their order. One waits behind a collective that uses
// its arrays, and so does one on a device, since it shares the collectives' stream.
std::optional<Engine::Item> Engine::take_message() {
  const std::lock_guard lock(mutex_);
  const auto first = std::ranges::find_if(queue_, [](const Item& item) { return point_to_point(item.call.kind); });
  has_new_messages_ = holds_message_ = false;
  if (first == queue_.end()) return {};
  const Footprint message(first->call, rank_);
  const auto conflicts = [&](const Call& call) { return message.conflicts_with(Footprint(call, rank_)); };
  holds_message_ = !first->call.device.is_host() || (running_ && conflicts(*running_)) ||
                   std::ranges::any_of(overlapping_, conflicts, &Item::call) ||
                   std::ranges::any_of(queue_.begin(), first, conflicts, &Item::call);
  if (holds_message_) return {};
  std::optional<Item> taken = std::move(*first);
  if (size_t(first - queue_.begin()) < due_) --due_;
  if (first == queue_.begin()) has_new_front_ = true;
  queue_.erase(first);
  queued_.fetch_sub(1);
  return taken;
}

Engine::Item* Engine::take_collective(const std::function<bool(const Call&)>& accepts) {
  const std::lock_guard lock(mutex_);
  has_new_front_ = false;
  if (queue_.empty() || point_to_point(queue_.front().call.kind) || !accepts(queue_.front().call)) return nullptr;
  overlapping_.push_back(std::move(queue_.front()));
  queue_.pop_front();
  if (due_) --due_;
  queued_.fetch_sub(1);
  return &overlapping_.back();
}

void Engine::drop_oldest() {
  if (!std::exchange(running_, nullptr)) overlapping_.pop_front();
  const std::lock_guard lock(mutex_);
  if (holds_message_) has_new_messages_ = true;
}

void Engine::start_new_messages() {
  while (auto item = take_message()) {
    execute_(item->call, item->work);
    tend();
  }
}

void Engine::tend() {
  {
    const std::lock_guard lock(mutex_);
    pending_ = tending_ = true, buffering_ = false;
  }
  changed_.notify_all();
}

void Engine::drive(const Work& work) {
  if (birth_.in_fork()) return;
  if (InlineCall::is_inside()) return hurry();
  const InlineCall inline_call(is_stalled_, Resumable::no);
  std::exception_ptr error;
  std::unique_lock lock(mutex_);
  posted_ = 0;
  const Clock::time_point begun = Clock::now();
  for (auto now = begun; !work.ended() && !stopping_ && !due_ && now - begun < kDrive; now = Clock::now()) {
    touched_ = now;
    if (!tending_ && !busy_.exchange(true)) {
      error = step_as_caller(lock, !queue_.empty() && (point_to_point(queue_.front().call.kind) || all_came_()));
      if (error || work.ended()) break;
    }
    lock.unlock();
    if (now - begun > kSpin) std::this_thread::yield();
    lock.lock();
  }
  leave(lock, work.ended());
  // A signal's exception is raised in this thread, whichever operation it has ended.
  if (is_interrupt(error)) std::rethrow_exception(error);
}

void Engine::hurry() {
  if (birth_.in_fork()) return;
  std::unique_lock lock(mutex_);
  posted_ = 0;
  leave(lock, false);
}

void Engine::make_due() {
  due_ = queue_.size();
  tending_ = pending_;
}

// Releases a caller's lock, and leaves the remaining work to the engine's thread: at once, or at its next check if the
// work is deferred.
void Engine::leave(std::unique_lock<std::mutex>& lock, bool put_off) {
  const bool left = has_put_off();
  if (!put_off)
    make_due();
  else if (left)
    touched_ = Clock::now();
  const bool wakes = left && !stopping_ && !(put_off && napping_ && !tending_);
  if (wakes && wakeup_) wakeup_->notify();  // The lock is held, because the transport may be gone after stop().
  lock.unlock();
  if (wakes) changed_.notify_all();
}

std::exception_ptr Engine::step(std::unique_lock<std::mutex>& lock, bool take, bool polls, bool prepare) {
  std::optional<Item> item;
  if (take) {
    item.emplace(std::move(queue_.front()));
    queue_.pop_front();
    if (due_) --due_;
    if (holds_message_) has_new_messages_ = true;
  }
  lock.unlock();
  std::exception_ptr error;
  if (item) {
    running_ = &item->call;
    execute_(item->call, item->work);
    running_ = nullptr;
    error = item->work->exception();
  } else {
    start_messages();
  }
  if (prepare) wakeup_->prepare();
  const Progress progress = polls ? poll_() : Progress{.pending = true};
  item.reset();  // This releases arrays, which must not happen under the lock.
  lock.lock();
  pending_ = progress.pending, moving_ = progress.moving, buffering_ = progress.buffering;
  busy_ = false;
  if (take) queued_.fetch_sub(1);
  if (waiters_.load() != 0) changed_.notify_all();
  return error;
}

std::exception_ptr Engine::step_as_caller(std::unique_lock<std::mutex>& lock, bool take, bool polls) {
  caller_ = std::this_thread::get_id();
  const std::exception_ptr error = step(lock, take, polls);
  caller_ = {};
  return error;
}

bool Engine::await_idle(double seconds) {
  std::unique_lock lock(mutex_);
  if (stopping_) return true;
  leave(lock, false);
  lock.lock();
  return wait(lock, seconds, [&] { return is_idle(); });
}

bool Engine::stop(double seconds) {
  std::deque<Item> dropped;
  {
    std::unique_lock lock(mutex_);
    if (stopping_ && !thread_.joinable()) return true;
    leave(lock, false);
    lock.lock();
    wait(lock, seconds, [&] { return is_idle(); });
    stopping_ = true;
    dropped.swap(queue_);
    due_ = 0;
    queued_.fetch_sub(int(dropped.size()));
  }
  for (Item& item : dropped)  // This releases arrays, which must not happen under the lock.
    item.work->finish(std::make_exception_ptr(Error("the communicator was closed before this operation ran")));
  {
    // This also waits for a caller that runs an operation, which has a deadline.
    std::unique_lock lock(mutex_);
    const auto none_runs = [&] { return caller_ == std::thread::id() || caller_ == std::this_thread::get_id(); };
    if (!none_runs()) wait(lock, Work::kForever, none_runs);
  }
  changed_.notify_all();
  if (wakeup_) wakeup_->notify();
  if (thread_.joinable()) thread_.join();
  return !busy_.exchange(true);  // `busy_` stays set for good.
}

// Sleeps until there is work. It does not count as a waiter, so blocking calls do not wake an idle thread.
void Engine::await_due(std::unique_lock<std::mutex>& lock) {
  for (bool slept = false; !stopping_ && !due_ && !tending_ && !is_handed_over_; slept = true) {
    const auto quiet = Clock::now() - touched_;
    if (has_put_off() && caller_ == std::thread::id() && quiet > kUnattendedAfter) {
      if (slept) credit_ = std::max(credit_, 0) - kMissPenalty;
      return make_due();
    }
    napping_ = quiet < kLinger;
    if (napping_)
      changed_.wait_for(lock, kDeferredCheckInterval);
    else
      changed_.wait(lock);
    napping_ = false;
  }
}

void Engine::loop() {
  own_thread_ = std::this_thread::get_id();
  enter_background(&trace_->blocked_since);
  int polls = 0;  // consecutive polls without a call
  Clock::time_point yields_again;
  std::unique_lock lock(mutex_);
  for (;;) {
    await_due(lock);
    if (busy_) wait(lock, Work::kForever, [&] { return stopping_ || !busy_ || is_handed_over_; });
    if (std::exchange(is_handed_over_, false)) {
      lock.unlock();
      std::exchange(rest_, nullptr)();
      release();
      lock.lock();
      continue;
    }
    if (stopping_) break;
    if (busy_.exchange(true)) continue;  // A blocking call came first.
    if (!queue_.empty()) polls = 0;
    const bool prepared = wakeup_ && polls >= kPollsBeforeSleep;  // An event after this poll then ends the sleep.
    step(lock, !queue_.empty(), true, prepared);
    // A program that posts many messages in a row polls for them itself. Otherwise each would wake this thread.
    const bool is_posting = posted_ >= kPostsPerPoll && credit_ > 0 && Clock::now() - touched_ < kUnattendedAfter;
    tending_ = pending_ && (moving_ || !is_posting);
    const bool idle = tending_ && queue_.empty() && !stopping_;
    polls = idle && !moving_ ? polls + 1 : 0;
    if (prepared) {
      lock.unlock();
      if (wakeup_->wait(idle ? kLongestSleep : 0)) polls = 0;
      lock.lock();
    } else if (idle && polls > kPollsBeforeSleep && !wakeup_) {  // Without a wakeup, the polls back off.
      const auto rest = std::chrono::microseconds(std::min(1000, 5 * (polls - kPollsBeforeSleep)));
      changed_.wait_for(lock, rest, [&] { return stopping_ || !queue_.empty(); });
    } else if (idle && wakeup_ && program_computes() && Clock::now() < yields_again) {
      polls = kPollsBeforeSleep;
    } else if (idle) {
      lock.unlock();
      const Clock::time_point before = Clock::now();
      std::this_thread::yield();
      if (Clock::now() - before > kSlowYield) yields_again = before + kNoYields;
      lock.lock();
    }
  }
  // The communicator is closing, and abandons whatever is still under way.
  lock.unlock();
}

}  // namespace pycoll

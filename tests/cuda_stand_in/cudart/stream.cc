#include "stream.h"

#include <signal.h>

#include <algorithm>
#include <utility>

#include "runtime.h"

namespace stand_in {
namespace {

thread_local Ticket running;

// Half of the operations begin at once, the others while the host, or another stream, has gone on.
Clock::duration drawn_delay(std::mt19937& random) {
  if (settings().seed == 0 || random() % 2) return {};
  return std::chrono::microseconds(random() % 4000);
}

}  // namespace

const Ticket& current_operation() {
  return running;
}

Stream* Streams::add(int device, Kind kind, int priority) {
  open_context(device);
  auto* const stream = new Stream{.device = device, .kind = kind, .priority = priority};
  stream->line = created_++;
  stream->random.seed(uint32_t(settings().seed * 7919 + created_));
  all_.insert(stream);
  return stream;
}

Stream* Streams::create(int device, Kind kind, int priority) {
  const std::lock_guard lock(mutex_);
  return add(device, kind, priority);
}

void Streams::destroy(Stream* stream) {
  runtime().captures.leave(*stream);
  const std::lock_guard lock(mutex_);
  stream->destroyed = true;
  if (stream->started) {
    stream->changed.notify_one();  // its thread deletes it
  } else {
    all_.erase(stream);
    delete stream;
  }
}

Stream& Streams::at(cudaStream_t handle, const Call& call) {
  const int device = current_device();
  const std::lock_guard lock(mutex_);
  if (handle == nullptr || handle == cudaStreamLegacy) {
    Stream*& stream = legacy_[device];
    if (!stream) stream = add(device, Kind::legacy, 0);
    return *stream;
  }
  if (handle == cudaStreamPerThread) {
    Stream*& stream = per_thread_[{std::this_thread::get_id(), device}];
    if (!stream) stream = add(device, Kind::blocking, 0);
    return *stream;
  }
  auto* const stream = reinterpret_cast<Stream*>(handle);
  if (!all_.contains(stream) || stream->destroyed)
    report(text(call.name, " got ", handle, ", which is no stream, or no longer"), {call});
  return *stream;
}

Ticket Streams::put(Stream& stream, const Call& call, std::function<void()> run, std::vector<Ticket> after) {
  if (Ticket captured = runtime().captures.take(stream, call, run, after)) return captured;
  const std::lock_guard lock(mutex_);
  const auto follow = [&](Stream& other) {
    if (!other.queue.empty()) after.push_back(other.queue.back());
  };
  VectorClock known = host_;
  if (stream.kind == Kind::legacy) {
    for (Stream* const other : all_)
      if (other->device == stream.device && other->kind == Kind::blocking) follow(*other);
    known.join(clock_of(stream.device, {Kind::blocking}));
  } else if (const auto legacy = legacy_.find(stream.device);
             stream.kind == Kind::blocking && legacy != legacy_.end()) {
    follow(*legacy->second);
    known.join(legacy->second->clock);
  }
  const auto operation = std::make_shared<Operation>();
  operation->call = call;
  operation->run = std::move(run);
  if (settings().one_queue)
    if (Ticket before = std::exchange(newest_[stream.device], operation)) after.push_back(std::move(before));
  operation->after = std::move(after);
  operation->due = Clock::now() + drawn_delay(stream.random);
  operation->line = stream.line;
  operation->number = ++stream.numbered;
  operation->clock = std::move(known);
  operation->stream = &stream;
  stream.queue.push_back(operation);
  if (!stream.started) start(stream);
  stream.changed.notify_one();
  return operation;
}

VectorClock Streams::clock_of(int device, std::initializer_list<Kind> kinds) {
  VectorClock all;
  for (const Kind kind : kinds) all.join(ended_[{device, kind}]);
  for (const Stream* const stream : all_)
    if (stream->device == device && std::ranges::count(kinds, stream->kind)) all.join(stream->clock);
  return all;
}

Ticket Streams::last(Stream& stream) {
  runtime().captures.refuse_on(stream);
  const std::lock_guard lock(mutex_);
  if (!stream.queue.empty()) return stream.queue.back();
  host_.join(stream.clock);
  return nullptr;
}

uint32_t Streams::draw(Stream& stream) {
  const std::lock_guard lock(mutex_);
  return uint32_t(stream.random());
}

// Neither it nor what it waits for is held back any longer.
void Streams::want(Operation& operation) {
  std::vector<Operation*> open{&operation};
  while (!open.empty()) {
    Operation& next = *open.back();
    open.pop_back();
    if (next.done || next.number <= next.stream->wanted) continue;
    const uint64_t before = std::exchange(next.stream->wanted, next.number);
    for (const Ticket& ticket : next.stream->queue)
      if (ticket->number > before && ticket->number <= next.number)
        for (const Ticket& other : ticket->after) open.push_back(other.get());
    next.stream->changed.notify_one();
  }
}

bool Streams::is_done(const Ticket& ticket) {
  const std::lock_guard lock(mutex_);
  if (!ticket || ticket->done) return true;
  if (ticket->stream->random() % 4 == 0) want(*ticket);  // who asks again and again waits
  return false;
}

bool Streams::tell(const Ticket& ticket) {
  runtime().captures.refuse_on(ticket);
  if (!is_done(ticket)) return false;
  const std::lock_guard lock(mutex_);
  if (ticket) host_.join(ticket->clock);
  return true;
}

bool Streams::tell(Stream& stream) {
  return tell(last(stream));
}

void Streams::wait(Stream& stream, const Call& call) {
  wait(last(stream), call);
}

void Streams::wait(const Ticket& ticket, const Call& call) {
  runtime().captures.refuse_on(ticket);
  std::unique_lock lock(mutex_);
  if (!ticket) return;
  await(lock, ticket, call);
  host_.join(ticket->clock);
}

void Streams::await(std::unique_lock<std::mutex>& lock, const Ticket& ticket, const Call& call) {
  if (ticket->done) return;
  want(*ticket);
  ticket->awaited = true;
  const auto patience = settings().patience;
  constexpr auto kLonger = std::chrono::milliseconds(500);  // a kernel that waits in vain says more itself
  if (!done_.wait_for(lock, patience + kLonger, [&] { return ticket->done; }))
    report(text(call.name, " has waited for ", patience.count(), " s; the stream's next operation is ",
                ticket->stream->queue.front()->call.name),
           {call, ticket->stream->queue.front()->call});
}

// The host learns nothing from such a wait, so it hides no race.
void Streams::stall(std::unique_lock<std::mutex>& lock, const std::vector<Ticket>& tickets, const Call& call) {
  ++stalled_;
  for (const Ticket& ticket : tickets) await(lock, ticket, call);
  --stalled_;
  done_.notify_all();
}

void Streams::wait_for_room(Stream& stream, const Call& call) {
  const size_t most = std::max<size_t>(settings().launches, 1);
  std::unique_lock lock(mutex_);
  while (stream.queue.size() >= most) stall(lock, {stream.queue.front()}, call);
}

void Streams::load(const void* kernel, int device, const Call& call) {
  const bool lazy = settings().lazy;
  std::unique_lock lock(mutex_);
  if (!loaded_.emplace(device, kernel).second || !lazy) return;
  std::vector<Ticket> launched;
  for (const Stream* const stream : all_)
    for (const Ticket& ticket : stream->queue)
      if (stream->device == device && std::string_view(ticket->call.name) == "cudaLaunchKernel")
        launched.push_back(ticket);
  stall(lock, launched, call);
}

// What a stream itself runs may be what the stalled thread waits for.
void Streams::enter_driver() {
  if (stalled_ == 0 || running) return;
  std::unique_lock lock(mutex_);
  done_.wait(lock, [&] { return stalled_ == 0 || halted_; });
}

void Streams::wait_for_device(int device, const Call& call) {
  std::vector<Ticket> open;
  {
    const std::lock_guard lock(mutex_);
    for (Stream* const stream : all_)
      if (stream->device == device && !stream->queue.empty()) open.push_back(stream->queue.back());
    for (const Ticket& ticket : open) want(*ticket);
  }
  for (const Ticket& ticket : open) wait(ticket, call);
  const std::lock_guard lock(mutex_);
  host_.join(clock_of(device, {Kind::legacy, Kind::blocking, Kind::non_blocking}));
}

void Streams::start(Stream& stream) {
  stream.started = true;
  sigset_t all, before;  // signals are for the threads of the program
  sigfillset(&all);
  for (const int fault : {SIGSEGV, SIGBUS, SIGFPE, SIGILL}) sigdelset(&all, fault);
  pthread_sigmask(SIG_SETMASK, &all, &before);
  std::thread([this, &stream] { work(stream); }).detach();
  pthread_sigmask(SIG_SETMASK, &before, nullptr);
}

void Streams::work(Stream& stream) {
  std::unique_lock lock(mutex_);
  for (;;) {
    stream.changed.wait(lock, [&] { return halted_ || stream.destroyed || !stream.queue.empty(); });
    if (halted_) return;
    if (stream.queue.empty()) break;
    const Ticket operation = stream.queue.front();
    operation->clock.join(stream.clock);
    operation->clock.set(operation->line, operation->number);
    for (const Ticket& other : operation->after) {
      if (!other->done) other->followers.push_back(&stream);
      stream.changed.wait(lock, [&] { return halted_ || other->done; });
      operation->clock.join(other->clock);
    }
    stream.changed.wait_until(lock, operation->due, [&] { return halted_ || operation->number <= stream.wanted; });
    if (halted_) return;
    if (const auto run = std::move(operation->run); run && !failure_) {
      ++running_;
      lock.unlock();
      running = operation;
      run();
      running.reset();
      lock.lock();
      --running_;
    }
    stream.clock = operation->clock;
    stream.queue.pop_front();
    finish(*operation);
  }
  ended_[{stream.device, stream.kind}].join(stream.clock);
  all_.erase(&stream);
  lock.unlock();
  delete &stream;
}

void Streams::finish(Operation& operation) {
  operation.done = true;
  operation.finished = Clock::now();
  operation.after.clear();
  for (Stream* const follower : operation.followers) follower->changed.notify_one();
  operation.followers.clear();
  if (operation.awaited || halted_) done_.notify_all();
}

void Streams::halt() {
  std::unique_lock lock(mutex_);
  halted_ = true;
  done_.notify_all();
  for (Stream* const stream : all_) stream->changed.notify_one();
  done_.wait_for(lock, std::chrono::milliseconds(500), [&] { return running_ == 0; });
}

}  // namespace stand_in

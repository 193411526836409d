// The path of a call through a communicator: it is validated, queued or run at once, and recorded.
#include "comm/communicator.h"

#include <system_error>
#include <utility>

#include "comm/counts.h"
#include "comm/learned_link.h"
#include "comm/mismatch.h"

namespace pycoll {
namespace {

// Prepares a blocking call for another thread. Only this one can read its own stack and name its own streams.
void detach_from_caller(Call& call) {
  if (call.site) call.site = [site = call.site()] { return site; };
  if (call.ordering) call.ordering->detach(call.device);
}

}  // namespace

void Communicator::refuse(const std::string& sentence) {
  if (closed_ || failed_ || size() == 1 || in_fork()) return;
  Call call;
  call.site = [sentence] { return sentence; };
  enqueue(std::move(call), std::make_shared<Work>());
}

// Whether running the call takes less time than handing it to the engine's thread. For a collective that holds only in
// shared memory, where ranks see each other arrive. A message is also posted to a socket sooner than a thread is woken.
bool Communicator::is_short(const Call& call) const {
  constexpr size_t kShort = 64 << 10;
  const bool is_cheap = point_to_point(call.kind) ? world_->wakeup() != nullptr : world_ == node_ && world_->shared();
  return is_cheap && call.kind != Kind::none && call.device.is_host() && call.pieces_in.empty() &&
         !call.compression.codec && std::max(call.in.bytes(), call.out.bytes()) <= kShort;
}

// If the thread cannot be started, the peers would wait for this call in vain, so the group fails.
void Communicator::enqueue(Call call, std::shared_ptr<Work> work) {
  const Kind kind = call.kind;
  const bool short_call = is_short(call);
  call.enqueued = ticks();
  ++trace_->queued;
  work->show_blocked_at({trace_, &trace_->blocked_since});
  try {
    engine_->enqueue(std::move(call), std::move(work), short_call);
  } catch (const std::system_error& refused) {
    const std::string why = concat(kind == Kind::none ? "refusal" : name_of(kind), ": rank ", world_rank(rank()),
                                   " could not start the thread of asynchronous operations: ", refused.what());
    announce({Failure::Kind::transport, -1, "", "", why});
    throw TransportError(why);
  }
}

void Communicator::validate(const Call& call) {
  try {
    check(call);
  } catch (const InvalidArgument& wrong) {
    if (point_to_point(call.kind)) throw;
    refuse(wrong.what());
    throw SharedRefusal(wrong.what());
  }
}

void Communicator::raise_fork(Kind kind) const {
  throw Error(concat(name_of(kind), ": this process is a fork of rank ", world_rank(rank()),
                     ", and a fork of a rank is not a rank"));
}

[[gnu::noinline]] void Communicator::note_if_long(const Call& call) {
  size_t count = std::max(call.in.count, call.out.count);
  for (const ConstBuffer& piece : call.pieces_in) count += piece.count;
  if (count >= IdleBuffers::kLongCall && call.device.is_host() && !point_to_point(call.kind)) idle_.note_use();
}

void Communicator::run(Call& call) {
  if (in_fork()) raise_fork(call.kind);
  if (moves_bytes_ && moves_elements(call)) {
    Call bytes = in_bytes(call);
    return run(bytes);
  }
  // Short calls pay only for this test. A list of arrays has no count yet.
  if (const size_t count = call.in.count + call.out.count; count == 0 || count >= IdleBuffers::kLongCall)
    note_if_long(call);
  std::shared_ptr<Work> work;
  const auto run_inline = [&] {
    const bool repeats = on_host_.repeats(call);
    if (closed_ || call.timeout != 0 || !repeats) validate(call);
    work = execute(call, repeats, deadline_of(call));
  };
  if (!engine_->run_here(run_inline, call.is_captured() ? Resumable::no : Resumable::yes)) {
    engine_->check_not_nested(name_of(call.kind));
    validate(call);
    detach_from_caller(call);
    enqueue(call, work = std::make_shared<Work>());
  }
  if (!work) return;
  await(*work);
  call.is_resumed = false;
  if (call.ordering) call.ordering->rejoin();
}

// Hands a suspended call to the engine's thread, and returns the Work for the caller to wait on. Signal handlers run in
// that wait, and may use the group.
std::shared_ptr<Work> Communicator::suspend(Call& call, Deadline deadline) {
  trace::Phases* const phases = std::exchange(trace::Phases::current, nullptr);
  detach_from_caller(call);
  call.is_resumed = true;
  const auto work = std::make_shared<Work>();
  work->show_blocked_at({trace_, &trace_->blocked_since});
  engine_->resume_later([this, &call, deadline, work, phases] {
    trace::Phases::current = phases;
    std::exception_ptr error;
    try {
      if (execute(call, true, deadline, work)) return;
    } catch (...) {
      error = std::current_exception();
    }
    work->finish(error);
  });
  return work;
}

void Communicator::await(Work& work) {
  try {
    work.wait(Work::kForever);  // The operation has its own deadline.
  } catch (...) {
    // The arrays are the caller's again once this returns, so the operation has to end first.
    if (!work.ended()) abort("was interrupted by a signal");
    work.wait_to_end();
    throw;
  }
  if (const auto failed = work.exception()) std::rethrow_exception(failed);
}

std::shared_ptr<Work> Communicator::submit(Call call, std::shared_ptr<void> kept) {
  if (in_fork()) raise_fork(call.kind);
  if (moves_bytes_ && moves_elements(call)) call = in_bytes(std::move(call));
  const auto work = std::make_shared<Work>();
  if (call.is_captured()) {  // Capturing is done when run() returns.
    run(call);
    work->finish(nullptr);
    return work;
  }
  if (InlineCall::runs_handlers()) engine_->check_not_nested(name_of(call.kind));
  validate(call);
  note_if_long(call);
  call.owner = kept;
  call.ordering ? devices_.attach(call, *work, std::move(kept)) : work->keep(std::move(kept));
  enqueue(std::move(call), work);
  return work;
}

void Communicator::run_queued(Call& call, const std::shared_ptr<Work>& work) {
  if (overlap_ && engine_->is_own_thread() && may_overlap(call)) return run_overlapping(call, work);
  --trace_->queued;
  std::exception_ptr error;
  try {
    if (point_to_point(call.kind)) return start_message(call, work);
    trace_->asynchronous = trace_->begun() + 1;
    execute(call, on_host_.repeats(call), deadline_of(call), work);
  } catch (...) {
    error = std::current_exception();
  }
  // A device's arrays must be freed by the caller's thread: here, the handle of its per-thread stream names another.
  call.ordering.reset();
  work->finish(error);
}

// Whether the call may overlap others. After a failure it runs in turn, and raises that failure. No call may begin
// while the ranks agree on a new link rate.
bool Communicator::may_overlap(const Call& call) {
  return !failure_ && !peers_.failed() && !learns_after(collectives_ + 1) && overlap_->admit(call);
}

bool Communicator::learns_after(uint64_t collective) const {
  return !sharers_.empty() && is_time_to_agree(collective - set_up_);
}

// Runs the call, and then agrees on the link's rate. The agreement is part of the call, and so waits for slower ranks
// as the call does. A mismatch skips it on all ranks.
[[gnu::noinline]] void Communicator::run_and_learn(Call& call, bool repeats, Deadline deadline) {
  on_host_.run(call, repeats, deadline, false);
  Net net(messages(), deadline);
  LinkSpeed link = world_->speed();
  const double before = std::exchange(link.learned, agree_on_rate(net, world_->meter(), sharers_));
  peers_.complete();
  if (link.learned == before) return;
  world_->set_speed(link);
  on_host_.forget_plans();
  if (overlap_) overlap_->release_buffers();  // Its fibers have plans too.
}

// Runs the call, and overlaps it with the following queued calls until all have ended. Peers, deadlines and the program
// see only the oldest, as if the calls ran in turn.
void Communicator::run_overlapping(Call& call, const std::shared_ptr<Work>& work) {
  const auto accepts = [&](const Call& next) { return may_overlap(next); };
  const auto has_new_call = [&] { return engine_->has_new_front(); };
  for (begin_overlapping(call, work); !overlap_->is_empty(); engine_->drop_oldest()) {
    const FiberCall& oldest = overlap_->oldest();
    trace_->asynchronous = trace_->ended() + 1;
    world_->set_oldest_tag(oldest.tag());
    if (!failure_) peers_.start(signature_of(oldest.call()));
    const Deadline deadline = deadline_of(oldest.call());
    while (!overlap_->has_oldest_ended()) {
      while (Engine::Item* const next = engine_->take_collective(accepts)) begin_overlapping(next->call, next->work);
      overlap_->advance(has_new_call, deadline);
    }
    end_overlapping(overlap_->pop());
  }
}

void Communicator::begin_overlapping(Call& call, const std::shared_ptr<Work>& work) {
  --trace_->queued;
  if (call.compression.codec) call.compression.number = encoded_++;
  call.trace = trace_->paused ? nullptr : trace_.get();
  if (overlap_->is_empty()) trace_->asynchronous = trace_->begun() + 1;
  if (call.ordering) devices_.order_before(call);
  overlap_->begin(call, work, next_tag(), deadline_of(call));
}

void Communicator::end_overlapping(FiberCall& fiber) {
  const std::shared_ptr<Work> work = fiber.take_work();
  std::exception_ptr error = fiber.error();
  if (error && !fiber.call().compression.codec) ++encoded_;  // as in collective()
  fiber.end_event(failure_ ? trace::Outcome::failed : trace::outcome_of(error), work->blocked());
  messages().account(fiber.wire_bytes());
  try {
    if (failure_) failure_->raise();
    try {
      if (error) std::rethrow_exception(error);
    } catch (...) {
      fail();
    }
    peers_.complete();
    operations_.store(operations_.load(std::memory_order_relaxed) + 1, std::memory_order_relaxed);
  } catch (...) {
    error = std::current_exception();
  }
  if (failure_) overlap_->fail(error);
  work->finish(error);
}

[[gnu::noinline]] void Communicator::set_tag(uint32_t tag) {
  for (Transport* transport : {&messages(), world_.get(), node_.get()})
    if (transport) transport->set_tag(tag);
}

[[gnu::always_inline]] inline void Communicator::collective(Call& call, bool repeats, Deadline deadline,
                                                            const Work* work) {
  if (!call.is_resumed) {
    if (tags_ > 1) set_tag(next_tag());
    if (call.compression.codec) call.compression.number = encoded_++;
    call.trace = trace_->paused ? nullptr : trace_.get();
    if (call.trace) bytes_before_ = collective_bytes();
  }
  const auto blocked = [work] { return work ? work->blocked() : 0; };
  try {
    if (!call.device.is_host())
      devices_.run(call, deadline);
    else
      learns_after(collectives_) ? run_and_learn(call, repeats, deadline) : on_host_.run(call, repeats, deadline);
  } catch (const Suspension&) {
    throw;
  } catch (...) {
    // A peer's call may have had a codec, and all ranks must go on with the same count.
    if (!call.compression.codec) ++encoded_;
    if (call.trace)
      trace_->end(trace::outcome_of(std::current_exception()), call.enqueued, blocked(),
                  collective_bytes() - bytes_before_);
    throw;
  }
  if (call.trace) trace_->end(trace::Outcome::done, call.enqueued, blocked(), collective_bytes() - bytes_before_);
}

// Runs a call, and returns its Work if it continues in the background, else null. `work` is null on the caller's
// thread.
std::shared_ptr<Work> Communicator::execute(Call& call, bool repeats, Deadline deadline,
                                            const std::shared_ptr<Work>& work) {
  if (failure_) failure_->raise();
  try {
    // A rank that comes late raises what the others have raised meanwhile.
    if (peers_.failed() && !call.is_resumed) peers_.failure()->raise();
    try {
      if (point_to_point(call.kind)) {
        peers_.call(signature_of(call));
        if (auto under_way = message(call, deadline, work)) return under_way;
      } else {
        collective(call, repeats, deadline, work.get());
        if (call.kind == Kind::barrier) p2p_.deliver();  // Messages sent before it have mostly arrived.
      }
    } catch (const Suspension&) {
      return suspend(call, deadline);
    }
    operations_.store(operations_.load(std::memory_order_relaxed) + 1, std::memory_order_relaxed);
    return nullptr;
  } catch (...) {
    try {
      fail();  // The peers are notified before any array is copied.
    } catch (...) {
      if (failure_ && !point_to_point(call.kind) && call.device.is_host()) on_host_.detach_arrays(call);
      throw;
    }
  }
}

}  // namespace pycoll

// How a communicator starts and waits for point-to-point messages.
#include "comm/communicator.h"
#include "comm/counts.h"

namespace pycoll {

bool Communicator::run_if_ready(Call& call) {
  if (in_fork() || !world_->shared() || !is_short(call)) return false;
  if (moves_bytes_ && moves_elements(call)) call = in_bytes(std::move(call));
  validate(call);
  bool ready = false;
  std::shared_ptr<Work> work;
  engine_->run_here([&] {
    try {
      ready = !failure_ && p2p_.is_ready(call);
    } catch (...) {
      fail();
    }
    if (ready) work = execute(call, false, deadline_of(call));
  });
  if (work) await(*work);
  return ready;
}

// Blocks until the message is done. If another thread queues a call meanwhile, the engine takes over both, and the
// message's Work is returned. A resumed call has one already.
std::shared_ptr<Work> Communicator::message(const Call& call, Deadline deadline, const std::shared_ptr<Work>& resumed) {
  std::unique_ptr<DeviceMessage> staged = std::move(staged_);
  if (!resumed) {
    staged = call.device.is_host() ? nullptr : std::make_unique<DeviceMessage>(call, devices_, deadline.left());
    p2p_.start(staged ? staged->on_host() : call, deadline, nullptr);
  }
  try {
    if (p2p_.finish([&] { return !staged && engine_->has_queued(); })) {
      if (staged) staged->finish();
      return nullptr;
    }
  } catch (...) {
    staged_ = std::move(staged);  // After a failure, the transport uses its memory until it has abandoned the message.
    throw;
  }
  const auto work = resumed ? resumed : std::make_shared<Work>();
  if (!resumed) work->show_blocked_at({trace_, &trace_->blocked_since});
  p2p_.leave_to_poll(work);
  engine_->tend();
  return work;
}

void Communicator::start_message(const Call& call, std::shared_ptr<Work> work) {
  if (failure_) failure_->raise();
  const Deadline deadline = deadline_of(call);
  if (!peers_.in_collective()) peers_.call(signature_of(call));
  if (call.device.is_host()) return p2p_.start(call, deadline, std::move(work));
  const auto staged = std::make_shared<DeviceMessage>(call, devices_, deadline.left());
  const auto on_host = std::make_shared<Work>();
  on_host->when_done([staged, work, on_host = on_host.get()] {
    std::exception_ptr error = on_host->exception();
    try {
      if (!error) staged->finish();
    } catch (...) {
      error = std::current_exception();
    }
    work->set_source(on_host->source());
    work->finish(error);
  });
  try {
    p2p_.start(staged->on_host(), deadline, on_host, work.get());
  } catch (...) {
    fail();  // The peer may have received a part of the message.
  }
}

Engine::Progress Communicator::poll_messages() {
  try {
    // Messages within the node alone would not consume the sockets' events, which would keep the engine's thread awake.
    if (hybrid_ && world_->wakeup() && !failed_) world_->progress();
    if (!p2p_.poll()) return {};
    return {.pending = true, .moving = messages().has_moved(), .buffering = !p2p_.has_operations()};
  } catch (...) {
    const std::exception_ptr error = std::current_exception();
    try {
      fail();
    } catch (...) {
    }
    p2p_.fail(error);
    return {};
  }
}

}  // namespace pycoll

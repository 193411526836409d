// How a communicator starts and waits for point-to-point messages.
#include "comm/communicator.h"
#include "comm/counts.h"
#include "comm/cuda/device_message.h"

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
    if (ready) work = execute(call, false, nullptr);
  });
  if (work) await(*work);
  return ready;
}

// Blocks until the message is done. If another thread queues a call meanwhile, the engine takes over both, and the
// message's Work is returned.
std::shared_ptr<Work> Communicator::message(const Call& call, Deadline deadline) {
  p2p_.note_thread();
  std::optional<DeviceMessage> staged;
  if (!call.device.is_host()) staged.emplace(call, devices_.at(call.device), deadline.left());
  p2p_.start(staged ? staged->on_host() : call, deadline, nullptr);
  auto work = p2p_.finish([&] { return !staged && engine_->has_queued(); });
  if (staged) staged->finish();
  if (work) {
    work->show_blocked_at({trace_, &trace_->blocked_since});
    engine_->tend();
  }
  return work;
}

void Communicator::start_message(const Call& call, std::shared_ptr<Work> work) {
  if (failure_) failure_->raise();
  const Deadline deadline = Deadline::after(call.timeout > 0 ? call.timeout : timeout_);
  if (!peers_.in_collective()) peers_.call(signature_of(call));
  if (call.device.is_host()) return p2p_.start(call, deadline, std::move(work));
  const auto staged = std::make_shared<DeviceMessage>(call, devices_.at(call.device), deadline.left());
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
    fail();  // the peer may have a part of it
  }
}

Engine::Progress Communicator::poll_messages() {
  try {
    using enum Engine::Progress;
    return !p2p_.poll() ? idle : world_->has_moved() ? moving : pending;
  } catch (...) {
    const std::exception_ptr error = std::current_exception();
    try {
      fail();
    } catch (...) {
    }
    p2p_.fail(error);
    return Engine::Progress::idle;
  }
}

}  // namespace pycoll

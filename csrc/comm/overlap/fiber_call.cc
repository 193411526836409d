#include "comm/overlap/fiber_call.h"

#include <utility>

namespace pycoll {
namespace {

std::vector<Member> members_of(const Peers& peers) {
  std::vector<Member> members;
  for (int rank = 0; rank < peers.size(); ++rank)
    members.push_back({.world_rank = peers.world_rank(rank), .host = {}, .process = {}});
  return members;
}

// Returns all ranks, or those of one node.
std::vector<int> ranks_on(const std::vector<int>& node_of, std::optional<int> node) {
  std::vector<int> ranks;
  for (size_t rank = 0; rank < node_of.size(); ++rank)
    if (!node || node_of[rank] == *node) ranks.push_back(int(rank));
  return ranks;
}

}  // namespace

FiberCall::Proxy::Proxy(FiberCall& owner, Transport& target, std::vector<int> ranks)
    : Transport(target.rank(), target.size()),
      owner_(owner),
      target_(target),
      ranks_(std::move(ranks)),
      peers_(target.rank(), members_of(target.peers())) {}

void FiberCall::Proxy::begin(uint32_t tag) {
  set_tag(tag);
  peers_.is_agreed = false;
}

Transport::Ticket FiberCall::Proxy::post(auto method, int peer, auto bytes, Traffic traffic) {
  if (owner_.failure_) std::rethrow_exception(owner_.failure_);
  target_.set_tag(tag_of(traffic));
  const Ticket ticket = (target_.*method)(peer, bytes, traffic);
  peer_of_[ticket] = ranks_[size_t(peer)];
  return ticket;
}

Transport::Ticket FiberCall::Proxy::post_send(int peer, ConstBytes bytes, Traffic traffic) {
  return post(&Transport::post_send, peer, bytes, traffic);
}

Transport::Ticket FiberCall::Proxy::post_typed(int peer, TypedBytes bytes, Traffic traffic) {
  return post(&Transport::post_typed, peer, bytes, traffic);
}

Transport::Ticket FiberCall::Proxy::post_header(int peer, ConstBytes bytes, Traffic traffic) {
  return post(&Transport::post_header, peer, bytes, traffic);
}

Transport::Ticket FiberCall::Proxy::post_recv(int peer, Bytes bytes, Traffic traffic) {
  return post(&Transport::post_recv, peer, bytes, traffic);
}

// Only the oldest call has a deadline, which Overlap watches.
void FiberCall::Proxy::wait(Ticket ticket, Deadline) {
  owner_.await({&target_, ticket, peer_of_.extract(ticket).mapped(), peers_.awaited()});
}

bool FiberCall::Proxy::test(Ticket ticket) {
  if (owner_.failure_) std::rethrow_exception(owner_.failure_);
  return target_.test(ticket) && peer_of_.erase(ticket);
}

void FiberCall::Proxy::wait_until(const std::function<bool()>& ready, int peer, Deadline) {
  owner_.await({.peer = ranks_[size_t(peer)], .what = peers_.awaited(), .ready = &ready});
}

void FiberCall::Proxy::abandon() {
  owner_.abandon();
}

FiberCall::FiberCall(Routes routes, const Planning& planning, const std::vector<int>& node_of,
                     std::exception_ptr& failure)
    : transport_(routes.world),
      failure_(failure),
      node_of_(node_of),
      world_(*this, routes.world, ranks_on(node_of, {})),
      node_(routes.node
                ? std::make_unique<Proxy>(*this, *routes.node, ranks_on(node_of, node_of[size_t(world_.rank())]))
                : nullptr),
      runner_({world_, node_.get()}, planning, node_of) {}

void FiberCall::begin(Call& call, std::shared_ptr<Work> work, uint32_t tag, Deadline deadline) {
  call_ = &call, work_ = std::move(work), error_ = nullptr;
  bytes_before_ = total_bytes();
  awaits_device_ = false;
  world_.begin(tag);
  if (node_) node_->begin(tag);
  if (!call.device.is_host() && !(device_ && device_->device() == call.device))
    device_.emplace(call.device, world_, runner_.planning(), node_of_);
  fiber_.assign([this, deadline] {
    try {
      if (!call_->device.is_host()) return run_on_device(deadline);
      runner_.run(*call_, runner_.repeats(*call_), Deadline::after(Work::kForever));
    } catch (...) {
      error_ = std::current_exception();
    }
  });
  resume();
}

// Any peer serves as the awaited one, since none can have finished the call without this rank's input.
void FiberCall::run_on_device(Deadline deadline) {
  const std::function<bool()> ready = [&] { return FiberDevice::has_inputs(*call_) || deadline.passed(); };
  awaits_device_ = true;
  await({.peer = (world_.rank() + 1) % world_.size(), .ready = &ready});
  awaits_device_ = false;
  device_->run(*call_, deadline);
}

std::optional<FiberDevice::Scope> FiberCall::device_scope() {
  if (call_->device.is_host()) return {};
  return std::optional<FiberDevice::Scope>(std::in_place, *device_);
}

bool FiberCall::test() {
  if (has_ended() || is_ready()) return is_ready();
  if (awaited_.transport) {
    if (awaited_.transport->test(awaited_.ticket)) awaited_.transport = nullptr;
  } else if (const auto scope = device_scope(); (*awaited_.ready)()) {
    awaited_.ready = nullptr;
  }
  return is_ready();
}

void FiberCall::resume() {
  if (phases_) phases_->exclude(ticks() - suspended_);
  if (call_->trace) call_->trace->switch_to(phases_);
  const CallerArrays* const outer = CallerArrays::switch_to(arrays_);
  {
    const auto scope = device_scope();
    fiber_.resume();
  }
  arrays_ = CallerArrays::switch_to(outer);
  if (call_->trace) phases_ = call_->trace->switch_to(nullptr);
  suspended_ = ticks();
  // The messages of the other calls have been abandoned too.
  if (has_abandoned_ && !failure_) failure_ = error_;
}

void FiberCall::await(const Awaited& awaited) {
  awaited_ = awaited;
  if (!(awaited.ready ? failure_ || (*awaited.ready)() : test())) fiber_.yield();
  awaited_.ready = nullptr;
  if (failure_) std::rethrow_exception(failure_);
}

// If `failure_` is set, the transport has already been abandoned. An idle fiber has no messages.
void FiberCall::abandon() {
  if (has_ended()) return;
  has_abandoned_ = true;
  if (!failure_) transport_.abandon();
}

// As for a call that has run in turn, the caller's thread is to free a device's arrays.
std::shared_ptr<Work> FiberCall::take_work() {
  call_->ordering.reset();
  return std::move(work_);
}

void FiberCall::end_event(trace::Outcome outcome, Ticks blocked) {
  if (!phases_) return;
  phases_->exclude(ticks() - suspended_);
  call_->trace->switch_to(std::exchange(phases_, nullptr));
  call_->trace->end(outcome, call_->enqueued, blocked, wire_bytes());
}

}  // namespace pycoll

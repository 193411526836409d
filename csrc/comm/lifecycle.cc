// How a communicator starts, fails and closes, and the state that it keeps between calls.
#include "comm/communicator.h"
#include "comm/learned_link.h"
#include "transport/compressor.h"

namespace pycoll {
namespace {

std::vector<int> node_of(const Options& options, int size) {
  return options.node_of.empty() ? std::vector<int>(size_t(size), 0) : options.node_of;
}

Planning planning_of(Transport& world, Transport* node, const Options& options) {
  const auto medium = &world == node && world.shared() ? algo::Medium::shared : algo::Medium::messages;
  return {world.size(), 1, medium, options.algo, options.table, world.round_trip(), bool(world.offload)};
}

std::shared_ptr<trace::Trace> trace_of(const Peers& peers, const Options& options) {
  int highest = 0;
  for (int rank = 0; rank < peers.size(); ++rank) highest = std::max(highest, peers.world_rank(rank));
  return std::make_shared<trace::Trace>(options.events, highest + 1);
}

}  // namespace

Communicator::Communicator(std::shared_ptr<Transport> node, std::shared_ptr<Transport> world, Options options)
    : node_(std::move(node)),
      world_(world ? std::move(world) : node_),
      hybrid_(make_hybrid(options)),
      peers_(node_ ? node_->peers() : world_->peers()),
      node_of_(node_of(options, world_->size())),
      timeout_(options.timeout),
      trace_(trace_of(world_->peers(), options)),
      on_host_({messages(), node_.get()}, planning_of(*world_, node_.get(), options), node_of_),
      devices_(world_, node_, messages(), on_host_.planning(), node_of_),
      p2p_(messages(), timeout_, *trace_, options.buffers, &devices_),
      engine_(std::make_shared<Engine>([this](Call& call, std::shared_ptr<Work> work) { run_queued(call, work); },
                                       [this] { return poll_messages(); }, [this] { return peers_.all_at_next(); },
                                       Engine::Context{rank(), world_rank(rank()), world_->wakeup(),
                                                       node_ && node_ != world_ ? node_->wakeup() : nullptr, trace_,
                                                       [this] { return is_stalled(); }})) {
  // One wait has to end for the messages of both transports.
  if (tags_ > 1 && (hybrid_ || node_size() == 1 || node_size() == size()))
    overlap_ =
        std::make_unique<Overlap>(Routes{messages(), hybrid_ ? node_.get() : nullptr}, on_host_.planning(), node_of_);
  // A peer may need a message sent or received before it reaches the collective that this rank waits in.
  const auto move_messages = [this] {
    engine_->start_messages();
    return p2p_.poll();
  };
  world_->set_progress_hook(move_messages);
  if (hybrid_) hybrid_->set_progress_hook(move_messages);
  if (!node_ || node_ == world_) return;
  node_->set_progress_hook([this, move_messages, wakeup = node_->wakeup()] {
    const bool uses_network = hybrid_ && hybrid_->progress_network();
    if ((move_messages() || uses_network) && wakeup) wakeup->shorten_sleep();
  });
}

std::unique_ptr<HybridTransport> Communicator::make_hybrid(const Options& options) {
  if (node_size() == 1 || node_size() == size()) return nullptr;
  try {
    if (!world_->watch_node(*node_)) return nullptr;
  } catch (const TransportError& error) {
    // The other ranks have created their group by now, and would otherwise only see this rank leave it.
    Peers& all = world_->peers();
    const std::string text = concat("creating a group: ", error.what(), "; ", all.status(all.rank()));
    const Failure failure{Failure::Kind::transport, -1, "", "", text};
    node_->peers().announce(failure);
    all.announce(failure);
    failure.raise();
  }
  return std::make_unique<HybridTransport>(*world_, *node_, options.node_of, [this] { return p2p_.has_operations(); });
}

void Communicator::set_timeout(double seconds) {
  PYCOLL_CHECK(seconds > 0, "timeout is ", seconds, " s, wanted more than 0");
  timeout_ = seconds;
}

void Communicator::set_order(const SumOrder& order) {
  world_->set_speed(order.link);
  on_host_.set_order(order);
  if (overlap_) overlap_->release_buffers();
  devices_.set_order(order);
  set_up_ = collectives_;
  sharers_.clear();
  if (tags_ > 1 && world_->round_trip() >= kHighRoundTrip && is_worth_learning(order.link))
    sharers_ = on_host_.planning().sites > 1 ? order.site_of : node_of_;
}

std::string Communicator::warm_up() {
  std::string found;
  try {
    found = (node_ ? node_ : world_)->warm_up(Deadline::after(timeout_));
  } catch (const Error&) {
    fail();  // Otherwise the others would blame this rank for leaving the group.
  }
  WaitClock::subscribe(engine_);  // From here on, only the engine uses the transports.
  return found;
}

// Whether a peer is stopped or unreachable. Once all ranks are in a collective, nothing else keeps it from ending.
bool Communicator::is_stalled() {
  constexpr double kSilence = 1;  // seconds
  Peers& all = world_->peers();
  for (int peer = 0; peer < size(); ++peer)
    if (peer != rank() && (all.stopped(peer) || all.silence(peer) > kSilence)) return true;
  return false;
}

bool Communicator::await_idle(double seconds) {
  return in_fork() || engine_->is_in_handler() || engine_->await_idle(seconds);
}

void Communicator::close() {
  if (in_fork() || closed_.exchange(true)) return;
  idle_.close();
  // A signal handler cannot wait for the stalled call that it has interrupted. That call cleans up when it fails.
  engine_->is_in_handler() ? abort("closed its communicator in a signal handler") : finish();
  world_->peers().leave();
  peers_.leave();
}

bool Communicator::is_gone(int rank) {
  bool gone = false;
  if (!closed_) engine_->run_here([&] { gone = world_->peers().life(rank) == ProcessLiveness::gone; });
  return gone;
}

bool Communicator::release_buffers() {
  bool is_done = failed_;  // Abandoned transfers may still use them.
  engine_->run_here([&] {
    if (failed_ || peers_.in_collective()) return;
    on_host_.trim(IdleBuffers::kLongCall);
    if (overlap_) overlap_->release_buffers();
    is_done = !node_ || !node_->shared() || node_->shared()->release_buffers();
  });
  return is_done;
}

void Communicator::finish() {
  p2p_.begin_closing();
  if (!engine_->stop(timeout_)) return;
  if (overlap_ && !failed_) overlap_->release_buffers();
  devices_.close(Deadline::after(timeout_));
  messages().abandon();  // This comes first, since a caller that sees its send end may change the array.
  p2p_.fail(std::make_exception_ptr(Error("the communicator was closed before this operation was done")));
  trace_->closed = true;
}

std::shared_ptr<Transport> Communicator::hand_over() {
  engine_->check_not_nested("shrink");
  PYCOLL_CHECK_AS(Error, !closed_.exchange(true), "shrink: rank ", world_rank(rank()), " has closed this communicator");
  idle_.close();
  // Peers may be in an operation that this rank will never enter.
  if (!failed_) announce(own_failure("is shrinking the group"));
  finish();
  for (Transport* transport : {world_.get(), node_.get()})
    if (transport) transport->set_progress_hook({});
  return world_;
}

// It also cuts short a close() that still waits.
void Communicator::abort(const std::string& why) {
  if (in_fork() || (closed_ && (trace_->closed || peers_.left()))) return;
  announce(own_failure(why));
}

Failure Communicator::own_failure(const std::string& why) const {
  const Member& self = peers_.member(peers_.rank());
  const std::string status = peers_.status(peers_.rank());
  return {Failure::Kind::peer_failed, self.world_rank, self.host, status,
          concat("rank ", self.world_rank, " on host ", self.host, " ", why, "; ", status)};
}

void Communicator::announce(const Failure& failure) {
  peers_.announce(failure);
  if (&world_->peers() != &peers_) world_->peers().announce(failure);
}

// Notifies the peers if the group cannot continue, and rethrows the current exception. Call it in a catch block.
void Communicator::fail() {
  failures_.fetch_add(1, std::memory_order_relaxed);
  trace_->note_failure(std::current_exception());
  Failure failure = Failure::from(std::current_exception());
  if (failure.kind == Failure::Kind::none) {  // All ranks raise this, and can continue.
    peers_.complete();
    if (const auto meanwhile = world_->peers().failure()) peers_.announce(*meanwhile);
    throw;
  }
  if (failure.kind == Failure::Kind::peer_failed && failure.rank < 0)
    failure = own_failure("was interrupted by a signal");
  // A failure that the peers know of already names its rank.
  const bool own = failure.kind == Failure::Kind::transport && !peers_.failed();
  if (own) failure.text = concat("rank ", world_rank(rank()), ": ", failure.text, "; ", peers_.status(peers_.rank()));
  if (!failure_) {
    failure_ = failure;
    failed_ = true;
    announce(failure);
    world_->abandon();
    if (node_ && node_ != world_) node_->abandon();
    devices_.abandon();
    p2p_.fail(std::current_exception());
  }
  if (own) failure.raise();
  throw;
}

Communicator::Stats Communicator::stats() const {
  const auto compression = world_->compression();
  return {operations_ + p2p_.finished(), wire_bytes(), failures_ + p2p_.refused(),
          compression ? compression->saved_bytes() : 0};
}

void Communicator::add_region(uint32_t id, Region region, Device device) {
  (device.is_host() ? on_host_.zero_copy() : devices_.at(device).zero_copy()).add_region(id, std::move(region));
}

void Communicator::release_region(uint32_t id) {
  on_host_.zero_copy().release_region(id);
  devices_.release_region(id);
}

}  // namespace pycoll

#include "comm/cuda/device_runner.h"

#include <algorithm>
#include <atomic>

#include "algo/local.h"
#include "comm/cuda/one_kernel.h"
#include "comm/cuda/peer_compressed.h"
#include "comm/paths/direct_bytes.h"
#include "core/log.h"

namespace pycoll {

DeviceRunner::DeviceRunner(Routes staged, Planning planning, std::vector<int> node_of, DeviceStream& stream,
                           DeviceBounce* node)
    : CollectiveRunner(staged, std::move(planning), std::move(node_of), &stream),
      world_(staged.world),
      node_(node),
      workspace_(&stream),
      nccl_(world_.of_host(), peers_, stream),
      // NCCL would carry the data between machines in plaintext.
      nccl_unusable_(dispatcher_.planning().nodes > 1 && world_.of_host().forbids_plaintext()) {}

void DeviceRunner::trim(size_t keep) {
  CollectiveRunner::trim(keep);
  workspace_.trim(keep);
}

Plan DeviceRunner::make_plan(const Call& call) const {
  Plan plan = plan_of(call, planning());
  const PeerPath codec = node_ && plan.encoded ? peer_path(call, world_.size()) : PeerPath::none;
  if (codec != PeerPath::none) plan.path = Path::gpu_codec;
  if (codec == PeerPath::fused && !plan.premul()) plan.widen = false;
  return plan;
}

void DeviceRunner::execute(const Call& call, const Plan& plan, Deadline deadline) {
  if (node_) {
    run_on_node(call, plan, deadline);
  } else if (plan.path == Path::leaders || (travels_with_handshake(plan) && !plan.encoded)) {
    run_on_host(call, plan, deadline);
  } else if (travels_with_handshake(plan)) {
    network_.run(call, plan, deadline);
  } else {
    if (shared_memory_)  // More ranks share a node than kernels can serve.
      shared_memory_->exchange_locations(call, plan, {.device = call.device}, deadline);
    else
      network_.compare_calls(call, plan, deadline);
    plan.is_eager() && !plan.encoded ? run_one_shot(call, deadline) : dispatch(call, plan, deadline);
  }
  // No stream orders the caller's next access to a residual in host memory.
  if (const auto* kept = call.compression.feedback; kept && kept->residual.data && kept->residual.device.is_host())
    OnStream::current().synchronize(deadline, name_of(call.kind));
}

void DeviceRunner::run_on_node(const Call& call, const Plan& plan, Deadline deadline) {
  const bool in_place = tries_zero_copy(plan) && !plan.is_eager();
  ArrayLocation own = in_place ? zero_copy_.locate(call) : ArrayLocation{.device = call.device};
  own.captured = call.is_captured();
  const Locations all = shared_memory_->exchange_locations(call, plan, own, deadline);
  // NCCL has its own peer memory, and payloads that travel as messages need none.
  if (plan.algo() == Algo::nccl || (plan.encoded && plan.path != Path::gpu_codec))
    return dispatch(call, plan, deadline);
  std::vector<Device> devices;
  for (const ArrayLocation& each : all) devices.push_back(each.device);
  node_->begin(devices, std::ranges::any_of(all, &ArrayLocation::captured), deadline);
  if (plan.path == Path::gpu_codec) return run_codec_kernels(call, deadline);
  if (plan.is_eager() && plan.bytes <= node_->most_shown()) {
    world_.of_host().account(eager_bytes(call, world_.rank(), world_.size()));
    return one_shot(call, *node_, deadline);
  }
  const auto places = in_place ? zero_copy_.resolve(call, all) : std::nullopt;
  if (!places) return dispatch(call, plan, deadline);
  two_shot(call, *places, *node_, deadline);
  world_.of_host().account(direct_bytes(call, world_.rank(), world_.size()));
}

// The handshake then has to wait for the device, which pays only if it saves half of a long round trip.
bool DeviceRunner::travels_with_handshake(const Plan& plan) const {
  return plan.is_eager() && planning().round_trip >= kHighRoundTrip &&
         (all_contribute_and_receive(plan.kind) || plan.kind == Kind::broadcast);
}

// A short array has to pass through the host anyway, so the host runs the call.
void DeviceRunner::run_on_host(const Call& call, const Plan& plan, Deadline deadline) {
  const auto on_host = [](ConstBuffer x, std::vector<std::byte>& memory) {
    memory.resize(x.bytes());
    return Buffer{x.count ? memory.data() : nullptr, x.count, x.dtype};
  };
  // A copy of pageable memory would wait for the stream without a deadline.
  const auto copy = [](Buffer to, ConstBuffer from) {
    if (!to.count) return;
    await_stream(current_stream());
    copy_into(to, from);
    await_stream(current_stream());
  };
  codec::Feedback* const kept = call.compression.feedback;
  const Buffer in = on_host(call.in, short_in_);
  if (!call.is_resumed && gives(call, world_.rank())) copy(in, call.in);
  if (!call.is_resumed && kept) {
    short_feedback_ = {on_host(kept->residual, short_residual_), kept->topk, {}, kept->rule};
    copy(short_feedback_.residual, kept->residual);
  }
  Call staged = call;
  staged.device = {}, staged.in = in, staged.out = on_host(call.out, short_out_);
  if (kept) staged.compression.feedback = &short_feedback_;
  network_.run(staged, plan, deadline);
  const bool is_root = world_.rank() == call.root;
  if (call.kind == Kind::reduce ? is_root : call.kind != Kind::broadcast || !is_root) copy(call.out, staged.out);
  if (!kept) return;
  copy(kept->residual, short_feedback_.residual);
  kept->topk = short_feedback_.topk, kept->report = short_feedback_.report;
}

// The input follows the handshake. The sum has the host's order.
void DeviceRunner::run_one_shot(const Call& call, Deadline deadline) {
  if (call.kind == Kind::barrier) return;
  if (!reduces(call.kind)) {
    algo::SelectionInput input = selection_input_of(call, planning());
    input.asked = rooted(call.kind) ? Algo::tree : Algo::pairwise;
    return dispatcher_.choose_and_run(call, input, deadline);
  }
  if (call.in.count == 0) return;
  const size_t ranks = size_t(world_.size());
  const Buffer all = algo::borrow(workspace_, ranks * call.in.count, call.in.dtype);
  const Layout layout = layout_of(Partition{all.count, ranks});
  copy_into(all[layout[size_t(world_.rank())]], call.in);
  Net net(world_, deadline);
  algo::pairwise_allgather(net, all, layout);
  algo::Inputs inputs;
  for (const Range& range : layout) inputs.push_back(all.at(range.begin));
  dispatcher_.run_eager(call, inputs);
}

void DeviceRunner::dispatch(const Call& call, const Plan& plan, Deadline deadline) {
  if (plan.algo() == Algo::nccl) return run_nccl(call, deadline);
  dispatcher_.run(call, plan, deadline);
}

void DeviceRunner::run_codec_kernels(const Call& call, Deadline deadline) {
  Net net(world_, deadline);
  dispatcher_.with_codec(call, Algo::direct, [&](const algo::Compression& compression) {
    run_on_peers(call.kind, dispatcher_.operands_of(net, call), compression, *node_, workspace_);
  });
}

// All ranks find out together that NCCL is unusable, and fall back to the same algorithm.
void DeviceRunner::run_nccl(const Call& call, Deadline deadline) {
  static std::atomic_flag has_warned;
  const bool leaves_tls = !nccl_unusable_ && planning().nodes > 1 && world_.of_host().is_secure();
  if (leaves_tls && world_.rank() == 0 && !has_warned.test_and_set())
    log_warning("NCCL carries data between machines without encryption; PYCOLL_SECURE=0 accepts that");
  try {
    if (!nccl_unusable_) return nccl_.run(call, deadline);
  } catch (const NcclUnusable&) {
    nccl_unusable_ = true;
  }
  algo::SelectionInput input = selection_input_of(call, planning());
  input.nccl_failed = true;
  if (!node_) input.medium = algo::Medium::messages;
  if (node_) node_->begin(deadline);
  dispatcher_.choose_and_run(call, input, deadline);
}

}  // namespace pycoll

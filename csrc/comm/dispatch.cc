#include "comm/dispatch.h"

#include <algorithm>
#include <optional>

#include "algo/compressed_chunks.h"
#include "algo/local.h"
#include "algo/select.h"
#include "comm/nccl_collectives.h"
#include "core/copy.h"
#include "device/cuda_aware.h"
#include "kernels/reduce.h"

namespace pycoll {
namespace {

// allgather algorithms work in the gathered array; a rank's own chunk has to be there first.
void place_own(const Net& net, const Call& call) {
  copy_into(call.out[call.layout[size_t(net.rank())]], call.in, algo::result_stores(net, call.out.bytes()));
}

std::vector<int> ranks_of(const std::vector<int>& node_of, int node) {
  std::vector<int> ranks;
  for (size_t rank = 0; rank < node_of.size(); ++rank)
    if (node_of[rank] == node) ranks.push_back(int(rank));
  return ranks;
}

void run_encoded(Net& net, const Call& call, const algo::Compression& how, Scratch& scratch) {
  switch (call.kind) {
    case Kind::reduce_scatter:
      return algo::compressed_reduce_scatter(net, call.in, call.out, call.layout, how, scratch);
    case Kind::allgather: return algo::compressed_allgather(net, call.in, call.out, call.layout, how, scratch);
    default: return algo::compressed_allreduce(net, call.in, call.out, how, scratch);
  }
}

void run_encoded(algo::Levels& levels, const Call& call, const algo::Compression& how, Scratch& scratch) {
  switch (call.kind) {
    case Kind::reduce_scatter:
      return algo::hierarchical_reduce_scatter(levels, call.in, call.out, call.layout, how, scratch);
    case Kind::allgather: return algo::hierarchical_allgather(levels, call.in, call.out, call.layout, how, scratch);
    default: return algo::hierarchical_compressed(levels, call.in, call.out, how, scratch);
  }
}

}  // namespace

void plan_head_start(const Net& net, const Call& call, Algo chosen, HeadStart& head_start) {
  // If ranks disagree it is received into scratch memory; and beside a longer message half a round trip hardly counts.
  constexpr size_t kMostBytes = 4 << 20;
  const int rank = net.rank(), size = net.size();
  if (!call.device.is_host() || size == 1) return;
  const auto to_others = [&](const auto& bytes_for) {
    for (int hop = 1; hop < size; ++hop) head_start.plan((rank + hop) % size, bytes_for((rank + hop) % size).span());
  };
  if (chosen == Algo::ring && call.kind == Kind::allreduce) return algo::plan_ring(net, call.in, head_start);
  if (chosen == Algo::pairwise && call.kind == Kind::allreduce)
    return algo::plan_pairwise(net, call.in, layout_of(Partition{call.in.count, size_t(size)}), head_start);
  if (chosen == Algo::pairwise && call.kind == Kind::reduce_scatter)
    return algo::plan_pairwise(net, call.in, call.layout, head_start);
  if (call.in.bytes() > kMostBytes) return;
  const bool at_root = rank == call.root;
  const auto whole = [&](int) { return call.in; };
  const auto chunk = [&](int peer) { return call.in[call.layout[size_t(peer)]]; };
  if (size == 2 && chosen == Algo::doubling) return to_others(whole);
  if (size == 2 && chosen == Algo::tree && call.kind == Kind::broadcast && at_root) return to_others(whole);
  if (chosen != Algo::pairwise) return;
  if (call.kind == Kind::allgather) return to_others([&](int) { return algo::first_segment_shown(call.in); });
  if (call.kind == Kind::gather && !at_root) return head_start.plan(call.root, call.in.span());
  if ((call.kind == Kind::scatter && at_root) || (call.kind == Kind::alltoall && !call.uneven)) to_others(chunk);
}

Dispatcher::Dispatcher(Transport& world, Transport* node, std::vector<int> node_of, DeviceStream* stream)
    : world_(world),
      node_(node),
      node_of_(std::move(node_of)),
      nodes_(*std::max_element(node_of_.begin(), node_of_.end()) + 1),
      even_nodes_(algo::has_even_nodes(node_of_)),
      scratch_(stream),
      sums_(stream),
      residual_(stream),
      nccl_(stream ? std::make_unique<NcclCollectives>(world.of_host(), (node ? node : &world)->peers(), *stream)
                   : nullptr) {
  if (stream) prepare_device_memory(world.of_host(), *stream);
}

Dispatcher::~Dispatcher() = default;

void Dispatcher::abandon() {
  if (nccl_) nccl_->abandon();
}

void Dispatcher::trim(size_t keep) {
  scratch_.trim(keep);
  sums_.trim(keep);
  residual_.trim(keep);
}

void Dispatcher::run(const Call& call, Algo chosen, Deadline deadline, HeadStart* head_start) {
  if (call.compression.codec) return compressed(call, deadline);
  if (chosen == Algo::nccl) return run_by_nccl(call, deadline);
  Net net(world_, deadline, head_start);
  const algo::Reduction reduction = reduction_of(call, world_.size());
  const ConstBuffer in = call.in;
  const Buffer out = call.out;
  if (chosen == Algo::hierarchical && call.kind != Kind::allreduce && !even_nodes_) chosen = Algo::circulant;
  switch (call.kind) {
    case Kind::allreduce:
      if (is_half(in.dtype) && (chosen == Algo::ring || chosen == Algo::circulant))
        return algo::halves_allreduce(net, chosen, in, out, reduction, sums_, scratch_);
      switch (chosen) {
        case Algo::direct: return algo::direct_allreduce(net, in, out, reduction);
        case Algo::hierarchical:
          return on_levels(deadline, [&](algo::Levels& levels) {
            algo::hierarchical_allreduce(levels, in, out, reduction, scratch_);
          });
        default: return algo::dense_allreduce(net, chosen, in, out, reduction, scratch_);
      }
    case Kind::reduce_scatter:
      switch (chosen) {
        case Algo::ring: return algo::ring_reduce_scatter(net, in, out, call.layout, reduction, scratch_);
        case Algo::circulant: return algo::circulant_reduce_scatter(net, in, out, call.layout, reduction, scratch_);
        case Algo::pairwise: return algo::pairwise_reduce_scatter(net, in, out, call.layout, reduction, scratch_);
        case Algo::hierarchical:
          return on_levels(deadline, [&](algo::Levels& levels) {
            algo::hierarchical_reduce_scatter(levels, in, out, call.layout, reduction, scratch_);
          });
        default: return algo::direct_reduce_scatter(net, in, out, call.layout, reduction);
      }
    case Kind::allgather:
      if (chosen == Algo::direct) return algo::direct_allgather(net, in, out, call.layout);
      place_own(net, call);
      switch (chosen) {
        case Algo::ring: return algo::ring_allgather(net, out, call.layout);
        case Algo::circulant: return algo::circulant_allgather(net, out, call.layout, scratch_);
        case Algo::hierarchical:
          return on_levels(deadline, [&](algo::Levels& levels) {
            algo::hierarchical_allgather(levels, out, call.layout, scratch_);
          });
        default: return algo::pairwise_allgather(net, out, call.layout);
      }
    case Kind::broadcast:
      return chosen == Algo::tree ? algo::tree_broadcast(net, out, call.root)
                                  : algo::direct_broadcast(net, out, call.root);
    case Kind::reduce:
      return chosen == Algo::tree ? algo::tree_reduce(net, in, out, call.root, reduction, scratch_)
                                  : algo::direct_reduce(net, in, out, call.root, reduction);
    case Kind::gather:
      switch (chosen) {
        case Algo::tree: return algo::tree_gather(net, in, out, call.root, call.layout, scratch_);
        case Algo::pairwise: return algo::pairwise_gather(net, in, out, call.root, call.layout);
        default: return algo::direct_gather(net, in, out, call.root, call.layout);
      }
    case Kind::scatter:
      switch (chosen) {
        case Algo::tree: return algo::tree_scatter(net, in, out, call.root, call.layout, scratch_);
        case Algo::pairwise: return algo::pairwise_scatter(net, in, out, call.root, call.layout);
        default: return algo::direct_scatter(net, in, out, call.root, call.layout);
      }
    case Kind::alltoall:
      if (chosen == Algo::dissemination && !call.uneven)
        return algo::bruck_alltoall(net, in, call.layout, out, scratch_);
      // How long uneven chunks are was not known when the algorithm was chosen.
      if (chosen == Algo::dissemination && call.largest * size_of(in.dtype) <= algo::kMostRelayed)
        return algo::bruck_alltoallv(net, in, call.layout, out, call.received, call.largest, scratch_);
      return chosen == Algo::direct ? algo::direct_alltoall(net, in, call.layout, out, call.received, call.largest)
                                    : algo::pairwise_alltoall(net, in, call.layout, out, call.received);
    default:
      if (chosen == Algo::dissemination) algo::dissemination_barrier(net);  // sharing memory, arrival was the barrier
  }
}

// Or by an algorithm of pycoll's, on all ranks, once NCCL has failed its trial.
void Dispatcher::run_by_nccl(const Call& call, Deadline deadline) {
  // NCCL would carry the data between machines in clear.
  nccl_unusable_ |= nodes_ > 1 && world_.of_host().is_secure();
  try {
    if (!nccl_unusable_) return nccl_->run(call, deadline);
  } catch (const NcclUnusable&) {
    nccl_unusable_ = true;
  }
  SharedDevices* const devices = world_.devices();
  if (devices) devices->begin(deadline);
  // Halves have not been widened for NCCL.
  const bool relays = algo::are_many(world_.size()) && !(call.kind == Kind::reduce_scatter && is_half(call.in.dtype));
  run(call,
      devices             ? Algo::direct
      : rooted(call.kind) ? Algo::tree
      : relays            ? Algo::circulant
                          : Algo::pairwise,
      deadline);
}

void Dispatcher::run_eager(const Call& call, algo::Inputs& inputs) {
  const algo::Reduction reduction = reduction_of(call, world_.size());
  const size_t self = size_t(world_.rank()), root = size_t(call.root);
  switch (call.kind) {
    case Kind::allreduce: return algo::eager_reduce(inputs, call.out, reduction);
    case Kind::reduce:
      if (self == root) algo::eager_reduce(inputs, call.out, reduction);
      return;
    case Kind::reduce_scatter: return algo::eager_reduce_scatter(inputs, call.out, call.layout[self], reduction);
    case Kind::broadcast:
      if (self != root) algo::eager_copy(inputs[root], call.out, 0);
      return;
    case Kind::gather:
      if (self == root) algo::eager_allgather(inputs, call.out, call.layout);
      return;
    case Kind::allgather: return algo::eager_allgather(inputs, call.out, call.layout);
    case Kind::scatter: return algo::eager_copy(inputs[root], call.out, call.layout[self].begin);
    case Kind::alltoall: return algo::eager_alltoall(inputs, call.out, call.received, call.layout[self]);
    default: return;  // a barrier has nothing more to do
  }
}

// Inside the node, between nodes.
template <class Run>
void Dispatcher::on_levels(Deadline deadline, Run&& run) {
  Net world(world_, deadline);
  if (node_ && node_->devices()) node_->devices()->begin(deadline);
  if (rails_ == 0) {
    neighbours_ = ranks_of(node_of_, node_of_[size_t(world_.rank())]);
    rails_ = algo::rails_of(node_of_);
    const int place = int(std::ranges::find(neighbours_, world_.rank()) - neighbours_.begin());
    if (place < rails_) rail_ = algo::rail_members(node_of_, place);
  }
  Net node = node_ ? Net(*node_, deadline) : world.among(neighbours_);
  std::optional<Net> across;
  if (!rail_.empty()) across.emplace(world.among(rail_));
  algo::Levels levels{node, across ? &*across : nullptr, rails_, world_.size(), nodes_};
  run(levels);
}

algo::Compression Dispatcher::compression_of(const Call& call) {
  codec::Feedback& feedback = call.compression.feedback ? *call.compression.feedback : unwanted_;
  return {*call.compression.codec,
          feedback,
          residual_.begin(feedback.residual),
          payloads_,
          call.compression.step.value_or(call.compression.number),
          call.algo,
          call.op == ReduceOp::avg ? world_.size() : 1,
          sums_};
}

ConstBytes Dispatcher::encode(const Call& call) {
  return one_shot_.encode(call.in, world_.rank(), compression_of(call));
}

void Dispatcher::decode(const Call& call, const algo::Inputs& payloads) {
  one_shot_.decode(payloads, call.out, compression_of(call));
  residual_.end();
}

// Between nodes only where some node has several ranks: inside it, memory is faster than a codec. Counts what was sent.
void Dispatcher::compressed(const Call& call, Deadline deadline) {
  const Transport& sending = world_.of_host();
  const uint64_t before = sending.wire_bytes();
  const algo::Compression how = compression_of(call);
  const bool has_levels = call.kind == Kind::allreduce || even_nodes_;
  if (call.compression.intra_node || nodes_ == 1 || nodes_ == world_.size() || !has_levels) {
    Net net(world_, deadline);
    run_encoded(net, call, how, scratch_);
  } else {
    on_levels(deadline, [&](algo::Levels& levels) { run_encoded(levels, call, how, scratch_); });
  }
  residual_.end();
  if (!call.device.is_host()) payloads_.finish(deadline, name_of(call.kind));
  how.feedback.report.wire_bytes = sending.wire_bytes() - before;
}

}  // namespace pycoll

#include "comm/dispatch.h"

#include <algorithm>
#include <numeric>
#include <optional>

#include "algo/local.h"
#include "comm/mismatch.h"

namespace pycoll {
namespace {

algo::Sites ranks_by_group(const std::vector<int>& group_of) {
  algo::Sites groups(size_t(std::ranges::max(group_of)) + 1);
  for (size_t rank = 0; rank < group_of.size(); ++rank) groups[size_t(group_of[rank])].push_back(int(rank));
  return groups;
}

// Sorts each site's ranks by node, so that a ring over them enters and leaves each node once.
algo::Sites sorted_by_node(algo::Sites sites, const std::vector<int>& node_of) {
  for (auto& ranks : sites) std::ranges::stable_sort(ranks, {}, [&](int rank) { return node_of[size_t(rank)]; });
  return sites;
}

}  // namespace

Dispatcher::Dispatcher(Routes routes, Planning planning, std::vector<int> node_of, DeviceStream* stream,
                       std::vector<int> leaders)
    : world_(routes.world),
      node_(routes.node),
      node_of_(std::move(node_of)),
      leaders_(std::move(leaders)),
      rank_(leaders_.empty() ? world_.rank() : int(std::ranges::find(leaders_, world_.rank()) - leaders_.begin())),
      planning_(std::move(planning)),
      scratch_(stream),
      sums_(stream),
      residual_(stream),
      payloads_(stream),
      entries_(stream) {
  planning_.set_nodes(node_of_);
  planning_.slow_hosts = algo::slow_hosts_of(topology_, planning_.order.link);
}

void Dispatcher::set_order(const SumOrder& order) {
  planning_.set_order(order);
  topology_ = {node_of_, order.site_of};
  planning_.slow_hosts = algo::slow_hosts_of(topology_, order.link);
}

void Dispatcher::trim(size_t keep) {
  scratch_.trim(keep);
  sums_.trim(keep);
  wide_.trim(keep);
  residual_.trim(keep);
  payloads_.trim(keep);
  entries_.trim(keep);
}

algo::Operands Dispatcher::operands_of(Net& net, const Call& call) {
  return {.net = net,
          .in = call.in,
          .out = call.out,
          .reduction = reduction_of(call, world_.size()),
          .scratch = scratch_,
          .wide = &sums_,
          .root = call.root,
          .layout = call.layout,
          .received = call.received,
          .uneven = call.uneven,
          .largest = call.largest,
          .topology = &topology_,
          .node = node_,
          .has_slow_hosts = planning_.slow_hosts > 0};
}

void Dispatcher::plan_early_sends(const Call& call, const algo::Algorithm& algorithm, Deadline deadline,
                                  EarlySends& sends) {
  Net net = net_over(world_, deadline);
  if (algorithm.early_sends && net.size() > 1) algorithm.early_sends(operands_of(net, call), sends);
}

void Dispatcher::run(const Call& call, const Plan& plan, Deadline deadline, EarlySends* sent) {
  if (call.kind != Kind::alltoall) return run_row(call, *plan.algorithm, deadline, sent);
  // An alltoall needs the largest chunk of all ranks, which uneven counts reveal only once they are exchanged.
  Call complete = call;
  Net net = net_over(world_.of_host(), deadline);  // The counts are in host memory, even if the arrays are not.
  complete.largest = call.uneven ? check_pairs(net, call) : largest_of(call.layout);
  if (!call.uneven) return run_row(complete, *plan.algorithm, deadline, sent);
  choose_and_run(complete, selection_input_of(complete, planning_), deadline);
}

void Dispatcher::choose_and_run(const Call& call, const algo::SelectionInput& input, Deadline deadline) {
  const algo::Algorithm& algorithm = algo::choose(input, planning_.table);
  if (call.trace) call.trace->set_algorithm(algorithm.algo);
  run_row(call, algorithm, deadline, nullptr);
}

void Dispatcher::run_row(const Call& call, const algo::Algorithm& algorithm, Deadline deadline, EarlySends* sent) {
  Net net = net_over(world_, deadline, sent);
  algo::Operands operands = operands_of(net, call);
  const auto enter = [&](algo::Levels* levels) {
    operands.levels = levels;
    if (!call.compression.codec) return algorithm.run(operands);
    with_codec(call, algorithm.algo, [&](algo::Compression compression) {
      if (call.kind == Kind::allreduce && planning_.slow_hosts) compression.owners = owners_for(algorithm);
      algo::run_encoded(algorithm, operands, compression);
    });
  };
  const bool has_rails = algorithm.two_levels && (algorithm.algo != Algo::multilevel || call.compression.codec);
  has_rails ? on_levels(algorithm.between_sites, deadline, enter) : enter(nullptr);
}

// Returns the owners of an allreduce's chunks, among the ranks with which this one exchanges payloads.
algo::Owners Dispatcher::owners_for(const algo::Algorithm& algorithm) const {
  if (algorithm.two_levels) return algo::owners_among(topology_, (algorithm.between_sites ? by_site_ : by_node_).rail);
  std::vector<int> ranks(node_of_.size());
  std::iota(ranks.begin(), ranks.end(), 0);
  return algo::owners_among(topology_, ranks);
}

// Sums run in rank order and are rounded once.
void Dispatcher::run_eager(const Call& call, algo::Inputs& inputs, bool are_whole) {
  const size_t self = size_t(rank_), root = size_t(call.root);
  const auto own_chunk = [&] { return are_whole ? call.layout[self].begin : 0; };
  const auto copy = [&](Buffer to, size_t from_rank, size_t first) {
    copy_into(to, {inputs[from_rank] + first * size_of(to.dtype), to.count, to.dtype});
  };
  if ((call.kind == Kind::reduce || call.kind == Kind::gather) && self != root) return;
  switch (call.kind) {
    case Kind::reduce_scatter:
      for (auto& input : inputs) input += own_chunk() * size_of(call.out.dtype);
      [[fallthrough]];
    case Kind::allreduce:
    case Kind::reduce: return algo::reduce_inputs(call.out, inputs, reduction_of(call, world_.size()));
    case Kind::broadcast: return self == root ? void() : copy(call.out, root, 0);
    case Kind::scatter: return copy(call.out, root, own_chunk());
    case Kind::gather:
    case Kind::allgather:
      for (size_t peer = 0; peer < inputs.size(); ++peer) copy(call.out[call.layout[peer]], peer, 0);
      return;
    case Kind::alltoall:
      for (size_t peer = 0; peer < inputs.size(); ++peer) copy(call.out[call.received[peer]], peer, own_chunk());
      return;
    default: return;
  }
}

// Calls `run` with the two levels: the ranks of this node or site, and this rank's rail across nodes or sites.
template <class Run>
void Dispatcher::on_levels(bool of_sites, Deadline deadline, Run&& run) {
  Net world(world_, deadline);
  Transport* const shared = of_sites ? nullptr : node_;
  if (shared && shared->devices()) shared->devices()->begin(deadline);
  const std::vector<int>& group_of = of_sites ? planning_.order.site_of : node_of_;
  const int own = group_of[size_t(world_.rank())];
  auto& [groups, rail, rails] = of_sites ? by_site_ : by_node_;
  if (groups.empty()) groups = ranks_by_group(group_of);
  const std::vector<int>& neighbours = groups[size_t(own)];
  if (rails == 0) {
    rails = algo::rails_of(group_of);
    const int place = int(std::ranges::find(neighbours, world_.rank()) - neighbours.begin());
    if (place < rails) rail = algo::rail_members(group_of, place);
    if (of_sites) sites_ = sorted_by_node(groups, node_of_);
  }
  Net inside = shared ? Net(*shared, deadline) : world.among(neighbours);
  std::optional<Net> across;
  if (!rail.empty()) across.emplace(world.among(rail));
  algo::Levels levels{inside,     across ? &*across : nullptr, rails, world_.size(), int(groups.size()), &sites_,
                      size_t(own)};
  if (!(of_sites ? planning_.even_sites : planning_.even_nodes)) levels.uneven = &groups;
  run(&levels);
}

algo::Compression Dispatcher::compression_of(const Call& call, Algo chosen) {
  codec::Feedback& feedback = call.compression.feedback ? *call.compression.feedback : unwanted_;
  return {*call.compression.codec,
          feedback,
          residual_.begin(feedback.residual),
          payloads_,
          entries_,
          call.compression.step.value_or(call.compression.number),
          chosen,
          algo::on_one_level(call.kind, call.algo),
          call.op == ReduceOp::avg ? world_.size() : 1,
          sums_,
          wide_,
          call.list,
          planning_.order.link,
          call.is_hidden};
}

ConstBytes Dispatcher::encode(const Call& call) {
  return one_shot_.encode(call.in, rank_, compression_of(call, Algo::direct));
}

void Dispatcher::decode(const Call& call, const algo::Inputs& payloads) {
  one_shot_.decode(payloads, call.out, compression_of(call, Algo::direct));
  residual_.end();
}

void Dispatcher::with_codec(const Call& call, Algo chosen, const std::function<void(const algo::Compression&)>& body) {
  const uint64_t before = world_.of_host().wire_bytes();
  const algo::Compression compression = compression_of(call, chosen);
  body(compression);
  residual_.end();
  compression.feedback.report.wire_bytes = world_.of_host().wire_bytes() - before;
}

}  // namespace pycoll

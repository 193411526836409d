#include "comm/mismatch.h"
#include "comm/paths/paths.h"

namespace pycoll {

void NetworkPath::run(const Call& call, const Plan& plan, Deadline deadline) {
  const CallerArrays arrays(call.in.span(), call.out.span(), call.owner);
  if (!call.is_resumed) early_sends_.clear();
  if (plan.is_eager()) return run_eager(call, plan, deadline);
  // The algorithm's first messages travel with the handshake, which saves half a round trip.
  if (!call.is_resumed && !plan.encoded && world_.size() <= algo::kMaxAllPairsRanks)
    dispatcher_.plan_early_sends(call, *plan.algorithm, deadline, early_sends_);
  early_sends_.drop_if_above(world_.longest_early_send());
  compare_calls(call, plan, deadline);
  if (plan.path != Path::in_handshake) dispatcher_.run(call, plan, deadline, &early_sends_);
}

void NetworkPath::run_eager(const Call& call, const Plan& plan, Deadline deadline) {
  if (plan.encoded && !call.is_resumed) payload_ = dispatcher_.encode(call);
  const ConstBuffer own = plan.encoded ? ConstBuffer{payload_.data(), payload_.size()} : call.in;
  const bool scatters = call.kind == Kind::reduce_scatter || call.kind == Kind::scatter || call.kind == Kind::alltoall;
  const Layout* const chunks = scatters && own.count ? &call.layout : nullptr;
  compare_calls(call, plan, deadline, gives(call, rank()) ? own : ConstBuffer(), chunks);
  inputs_.resize(size_t(world_.size()));
  inputs_[size_t(rank())] = chunks ? own[call.layout[size_t(rank())]].data : own.data;
  plan.encoded ? dispatcher_.decode(call, inputs_) : dispatcher_.run_eager(call, inputs_, false);
}

void NetworkPath::compare_calls(const Call& call, const Plan& plan, Deadline deadline, ConstBuffer input,
                                const Layout* chunks) {
  Net net(world_, deadline);
  const bool sums = plan.path == Path::in_handshake && call.kind == Kind::allreduce;
  bool match;
  if (net.size() <= algo::kMaxAllPairsRanks) {
    if (!call.is_resumed) all_pairs_.start(net, plan.signature, input, chunks, early_sends_);
    match = all_pairs_.finish(net, early_sends_, inputs_, received_);
  } else {
    if (!call.is_resumed) doubling_.start(plan.signature, sums ? call.in : ConstBuffer{}, received_);
    match = doubling_.finish(net, sums ? call.out : Buffer{}, reduction_of(call, net.size()));
  }
  net.all_came();
  if (!match) report_mismatch(net, call, plan.signature);
  world_.peers().agree(plan.signature);
}

}  // namespace pycoll

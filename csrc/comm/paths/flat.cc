#include "comm/paths/flat.h"

namespace pycoll {

bool FlatPath::run(const Call& call, const Plan& plan, Deadline deadline) {
  if (!call.is_resumed) early_sends_.clear();
  if (plan.is_eager()) return run_eager(call, plan, deadline);
  if (plan.path == Path::in_handshake)
    return shake_hands(plan.signature, call.is_resumed, deadline,
                       {call.in, nullptr, call.out, reduction_of(call, world_.size())});
  // The algorithm's first messages travel with the handshake, which saves half a round trip.
  if (!call.is_resumed && !plan.encoded && dispatcher_.planning().size <= algo::kMaxAllPairsRanks)
    dispatcher_.plan_early_sends(call, *plan.algorithm, deadline, early_sends_);
  early_sends_.drop_if_above(world_.longest_early_send());
  if (!shake_hands(plan.signature, call.is_resumed, deadline, {})) return false;
  dispatcher_.run(call, plan, deadline, &early_sends_);
  return true;
}

bool FlatPath::compare(const Signature& signature, bool is_resumed, Deadline deadline) {
  early_sends_.clear();
  return shake_hands(signature, is_resumed, deadline, {});
}

bool FlatPath::run_eager(const Call& call, const Plan& plan, Deadline deadline) {
  const size_t rank = size_t(dispatcher_.rank()), size = size_t(dispatcher_.planning().size);
  if (plan.encoded && !call.is_resumed) encoded_ = dispatcher_.encode(call);
  const ConstBuffer own = plan.encoded ? ConstBuffer{encoded_.data(), encoded_.size()} : call.in;
  const bool scatters =
      own.count && (call.kind == Kind::reduce_scatter || call.kind == Kind::scatter || call.kind == Kind::alltoall);
  Payload payload{gives(call, int(rank)) ? own : ConstBuffer(), scatters ? &call.layout : nullptr};
  if (call.kind == Kind::reduce || call.kind == Kind::gather) {
    to_root_.assign(size, {0, 0});
    to_root_[size_t(call.root)].count = own.count;
    payload.chunks = &to_root_;
  }
  if (!shake_hands(plan.signature, call.is_resumed, deadline, payload)) return false;
  inputs_.resize(size);
  inputs_[rank] = scatters ? own[call.layout[rank]].data : own.data;
  plan.encoded ? dispatcher_.decode(call, inputs_) : dispatcher_.run_eager(call, inputs_, false);
  return true;
}

bool FlatPath::shake_hands(const Signature& signature, bool is_resumed, Deadline deadline, const Payload& payload) {
  Net net = dispatcher_.net_over(world_, deadline);
  bool match;
  if (net.size() <= algo::kMaxAllPairsRanks) {
    if (!is_resumed) all_pairs_.start(net, signature, payload.in, payload.chunks, early_sends_);
    match = all_pairs_.finish(net, early_sends_, inputs_, received_);
  } else {
    if (!is_resumed) doubling_.start(signature, payload.in, received_);
    match = doubling_.finish(net, payload.sum, payload.reduction);
  }
  net.all_came();
  if (match) world_.peers().agree(signature);
  return match;
}

}  // namespace pycoll

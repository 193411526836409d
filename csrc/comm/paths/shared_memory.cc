// Each rank writes its call's signature into its cache line of a barrier, along with a short input or the location of
// its arrays. Comparing the calls therefore costs no round of its own.
#include <algorithm>
#include <cstring>
#include <utility>

#include "algo/local.h"
#include "comm/mismatch.h"
#include "comm/paths/direct_bytes.h"
#include "comm/paths/paths.h"

namespace pycoll {

// The eager path is inlined here, because a short call takes only about a thousand instructions in the core.
void SharedMemoryPath::run(const Call& call, const Plan& plan, Deadline deadline) {
  if (plan.bytes >= SharedMemory::kProbingBytes && !call.is_resumed) memory_.allow_probe();
  if (tries_zero_copy(plan)) return run_zero_copy(call, plan, deadline);
  if (plan.is_eager()) return run_eager(call, plan, deadline);
  compare_calls(call, plan, deadline);
  run_buffered(call, plan, deadline);
}

// Every rank reads all inputs after one barrier.
[[gnu::always_inline]] inline void SharedMemoryPath::run_eager(const Call& call, const Plan& plan, Deadline deadline) {
  publish_input(call, plan);
  if (memory_.has_common() && call.kind == Kind::allreduce) {
    sum_in_barrier(call, plan, deadline);
  } else {
    compare_calls(call, plan, deadline);
    if (call.kind != Kind::barrier) dispatcher_.run_eager(call, find_inputs(call, plan));
  }
  world_.account(eager_bytes(call, rank_, size_));
}

// Runs a short allreduce of many ranks, in which the last one to arrive sums for all.
void SharedMemoryPath::sum_in_barrier(const Call& call, const Plan& plan, Deadline deadline) {
  const Buffer sum{memory_.common(bounce_), call.out.count, call.out.dtype};
  const std::function<void()> reduce = [&] {
    algo::reduce_inputs(sum, find_inputs(call, plan), reduction_of(call, size_));
  };
  compare_calls(call, plan, deadline, &reduce);
  copy_into(call.out, sum);
}

// Peers read the arrays in place if all ranks allow it, which is known only after the barrier. A short private input
// is published as well, so that the fallback needs no second barrier.
void SharedMemoryPath::run_zero_copy(const Call& call, const Plan& plan, Deadline deadline) {
  ArrayLocation own = zero_copy_.locate(call);
  // A scaled input lies in private memory, and peers that read it through the kernel need the output's address too.
  if (plan.premul()) own.out_region = 0, own.out = reinterpret_cast<uint64_t>(call.out.data);
  const bool is_exchange =
      call.kind == Kind::alltoall || call.kind == Kind::scatter || (call.kind == Kind::allgather && size_ == 2);
  own.offered = call.kind != Kind::reduce && memory_.offers(call.in.span(), is_exchange);
  if (plan.is_eager()) publish_input(call, plan, !own.in_region);
  const Locations all = exchange_locations(call, plan, own, deadline);
  if (zero_copy_.run(call, all, deadline, dispatcher_.scratch()))
    return world_.account(direct_bytes(call, rank_, size_));
  if (!plan.is_eager() || std::ranges::any_of(all, &ArrayLocation::in_region))
    return run_buffered(call, plan, deadline);
  world_.account(eager_bytes(call, rank_, size_));
  dispatcher_.run_eager(call, find_inputs(call, plan));
}

// The algorithm copies through bounce buffers or message channels. The channels count their own bytes.
void SharedMemoryPath::run_buffered(const Call& call, const Plan& plan, Deadline deadline) {
  if (plan.algo() == Algo::direct) world_.account(direct_bytes(call, rank_, size_));
  trace::Phases* const phases = trace::Phases::current;
  if (!plan.encoded || !phases) return dispatcher_.run(call, plan, deadline);
  // These ranks send messages only because of the codec, so the time of copying and polling counts as the codec's.
  const auto uncounted = [&] { return trace::processor_time(std::chrono::steady_clock::now()) - phases->codec_time(); };
  const int64_t before = uncounted();
  dispatcher_.run(call, plan, deadline);
  phases->add_codec_time(std::max<int64_t>(uncounted() - before, 0));
}

// Raises MismatchError unless all ranks make the same call. With many ranks, the last one to arrive calls `then` before
// it releases the others.
[[gnu::always_inline]] inline void SharedMemoryPath::compare_calls(const Call& call, const Plan& plan,
                                                                   Deadline deadline,
                                                                   const std::function<void()>* then) {
  if (!call.is_resumed) {
    if (!allocated_before_) allocated_before_ = memory_.allocated();
    arrivals_ = memory_.arrivals();
    arrivals_[rank_].signature = plan.signature;
  }
  static const std::function<void()> kNothing;
  bool match = memory_.first_barrier(deadline, then ? *then : kNothing);
  if (!memory_.has_common())
    for (int peer = 0; peer < size_; ++peer) match &= peer == rank_ || arrivals_[peer].signature == plan.signature;
  const size_t allocated = *std::exchange(allocated_before_, std::nullopt);
  if (call.trace) call.trace->all_came(memory_.last_to_come());
  if (match) return;
  memory_.take_back(allocated);  // Ranks with different calls have allocated different amounts.
  Net net(world_, deadline);
  report_mismatch(net, call, plan.signature);
}

Locations SharedMemoryPath::exchange_locations(const Call& call, const Plan& plan, const ArrayLocation& own,
                                               Deadline deadline) {
  static_assert(sizeof own <= sizeof Arrival::payload);
  if (!call.is_resumed) std::memcpy(memory_.arrivals()[rank_].payload, &own, sizeof own);
  compare_calls(call, plan, deadline);
  Locations all(static_cast<size_t>(size_));
  for (int peer = 0; peer < size_; ++peer) std::memcpy(&all[size_t(peer)], arrivals_[peer].payload, sizeof own);
  return all;
}

// All ranks allocate the same part of their bounce buffers, also those that copy nothing into it.
[[gnu::always_inline]] inline void SharedMemoryPath::publish_input(const Call& call, const Plan& plan,
                                                                   bool is_private) {
  if (call.is_resumed) return;
  allocated_before_ = memory_.allocated();
  if (plan.path == Path::eager || memory_.has_common()) bounce_ = memory_.allocate(plan.bytes);
  if (!is_private || !call.in.count || !gives(call, rank_)) return;
  if (plan.path == Path::eager_inline) {
    std::memcpy(memory_.arrivals()[rank_].payload, call.in.data, call.in.bytes());
    return;
  }
  // No peer reads this rank's own chunk of a divided input.
  const bool divided = call.kind == Kind::reduce_scatter || call.kind == Kind::scatter || call.kind == Kind::alltoall;
  const Range own = divided ? call.layout[size_t(rank_)] : Range{call.in.count, 0};
  const Buffer bounce{memory_.bounce(rank_, bounce_), call.in.count, call.in.dtype};
  for (const Range part : {Range{0, own.begin}, Range{own.end(), call.in.count - own.end()}})
    copy_into(bounce[part], call.in[part], memory_.bounce_stores());
}

[[gnu::always_inline]] inline algo::Inputs& SharedMemoryPath::find_inputs(const Call& call, const Plan& plan) {
  if (inputs_.empty()) inputs_.resize(size_t(size_));
  for (int peer = 0; peer < size_; ++peer)
    inputs_[size_t(peer)] = plan.path == Path::eager_inline ? arrivals_[peer].payload : memory_.bounce(peer, bounce_);
  if (call.in.count) inputs_[size_t(rank_)] = call.in.data;
  return inputs_;
}

}  // namespace pycoll

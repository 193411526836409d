#include <utility>

#include "comm/mismatch.h"
#include "comm/paths/paths.h"

namespace pycoll {
namespace {

// An alltoall pads its chunks to one length while that costs less than so many bytes a message, as packet headers do.
constexpr size_t kMostPadding = 128;

// Hashes one pair's count with SplitMix64's finalizer. Equal sums of these hashes show that senders and receivers agree
// on all counts.
uint64_t hash_of_pair(uint64_t from, uint64_t to, uint64_t count) {
  uint64_t x = (from << 32 | to) * 0x9e3779b97f4a7c15 + count;
  x = (x ^ x >> 30) * 0xbf58476d1ce4e5b9;
  x = (x ^ x >> 27) * 0x94d049bb133111eb;
  return x ^ x >> 31;
}

}  // namespace

void NetworkPath::find_leaders() {
  leaders_.reset();
  if (dispatcher_.topology().has_levels()) leaders_.emplace(world_, dispatcher_.topology(), dispatcher_.planning());
}

void NetworkPath::run(const Call& call, const Plan& plan, Deadline deadline) {
  const CallerArrays arrays(call.in.span(), call.out.span(), call.owner);
  if (!leaders_) return check(flat_.run(call, plan, deadline), call, plan, deadline);
  if (!call.is_resumed) is_compared_ = false;
  if (plan.path == Path::leaders && call.kind == Kind::alltoall && call.uneven)
    return run_alltoallv(call, plan, deadline);
  if (plan.path == Path::leaders) return check(leaders_->run(call, plan.signature, deadline), call, plan, deadline);
  if (!is_compared_) compare_calls(call, plan, deadline);
  if (plan.path == Path::algorithm) return dispatcher_.run(call, plan, deadline);
  // The call names an algorithm that works within a flat handshake. Ranks can use that only once they agree.
  Call again = call;
  again.is_resumed = std::exchange(is_compared_, true);
  flat_.run(again, plan, deadline);
}

void NetworkPath::compare_calls(const Call& call, const Plan& plan, Deadline deadline) {
  Call nothing;
  nothing.is_resumed = call.is_resumed;
  const bool match = leaders_ ? leaders_->run(nothing, plan.signature, deadline)
                              : flat_.compare(plan.signature, call.is_resumed, deadline);
  check(match, call, plan, deadline);
}

void NetworkPath::check(bool match, const Call& call, const Plan& plan, Deadline deadline) {
  if (const int last = leaders_ && call.trace ? leaders_->last_to_come() : -1; last >= 0 && last < world_.size())
    call.trace->all_came(last == rank() ? trace::kNobody : world_.peers().world_rank(last));
  if (match) return;
  Net net(world_, deadline);
  report_mismatch(net, call, plan.signature);
}

// Gathers summaries of the ranks' counts while they compare their calls, and returns the summary of all.
NetworkPath::Counts NetworkPath::compare_counts(const Call& call, const Plan& plan, Deadline deadline) {
  const size_t self = size_t(rank()), ranks = size_t(world_.size());
  if (!call.is_resumed) {
    counts_.assign(ranks, {largest_of(call.layout), total_of(call.layout), 0});
    for (size_t peer = 0; peer < ranks; ++peer)
      counts_[self].balance +=
          hash_of_pair(self, peer, call.layout[peer].count) - hash_of_pair(peer, self, call.received[peer].count);
  }
  if (!is_compared_) {
    Call gather;
    gather.kind = Kind::allgather, gather.is_resumed = call.is_resumed;
    gather.out = {reinterpret_cast<std::byte*>(counts_.data()), ranks * sizeof(Counts)};
    gather.layout = layout_of(Partition{gather.out.count, ranks});
    gather.in = gather.out[gather.layout[self]];
    check(leaders_->run(gather, plan.signature, deadline), call, plan, deadline);
  }
  Counts all{};
  for (const Counts& each : counts_)
    all = {std::max(all.largest, each.largest), all.total + each.total, all.balance + each.balance};
  if (Net net(world_, deadline); all.balance != 0) check_pairs(net, call);
  return all;
}

void NetworkPath::run_alltoallv(const Call& call, const Plan& plan, Deadline deadline) {
  const Counts all = compare_counts(call, plan, deadline);
  const size_t ranks = size_t(world_.size()), count = ranks * all.largest;
  Call even;
  even.kind = Kind::alltoall, even.in.dtype = call.in.dtype;
  even.received = even.layout = layout_of(Partition{count, ranks});
  algo::SelectionInput input = selection_input_of(even, dispatcher_.planning());
  input.has_counts = true;
  if ((ranks * count - all.total) * size_of(call.in.dtype) > kMostPadding * ranks * ranks ||
      !algo::goes_through_leaders(input)) {
    Call complete = call;
    complete.largest = all.largest;
    return dispatcher_.choose_and_run(complete, selection_input_of(complete, dispatcher_.planning()), deadline);
  }
  even.is_resumed = std::exchange(is_compared_, true);
  if (!even.is_resumed) padded_.assign(count * size_of(call.in.dtype), std::byte());
  even.in = even.out = {padded_.data(), count, call.in.dtype};
  const auto slot = [&](size_t peer, const Layout& chunks) {
    return even.out[{peer * all.largest, chunks[peer].count}];
  };
  for (size_t peer = 0; peer < ranks && !even.is_resumed; ++peer)
    copy_into(slot(peer, call.layout), call.in[call.layout[peer]]);
  leaders_->run(even, plan.signature, deadline);
  for (size_t peer = 0; peer < ranks; ++peer) copy_into(call.out[call.received[peer]], slot(peer, call.received));
}

}  // namespace pycoll

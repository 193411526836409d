#include "comm/learned_link.h"

#include <algorithm>
#include <cmath>

#include "algo/collectives.h"
#include "core/log.h"

namespace pycoll {
namespace {

// A rate replaces the last one if it differs by more than this factor.
constexpr double kChange = 1.2;

// Both add in rank order, and round once.
bool adds_in_rank_order(const Plan& plan) {
  return plan.algo() == Algo::direct || plan.algo() == Algo::pairwise;
}

std::string in_mbit(double rate) {
  const double mbit = rate * 8e-6;
  return concat(mbit < 10 ? std::round(10 * mbit) / 10 : std::round(mbit), " Mbit/s");
}

}  // namespace

// The slowest link that has been full counts. If none has, the rate can only rise above that of init().
double agree_on_rate(Net& net, const RateMeter& meter, const std::vector<int>& sharers) {
  struct Link {
    double rate = 0, full = 0;
  };
  std::vector<Link> links(size_t(std::ranges::max(sharers)) + 1);
  links[size_t(sharers[size_t(net.rank())])] = {meter.rate(), double(meter.is_full())};
  const Buffer all{reinterpret_cast<std::byte*>(links.data()), 2 * links.size(), DType::f64};
  Scratch scratch;
  algo::dense_allreduce(net, Algo::doubling, all, all, {ReduceOp::sum}, scratch);

  const LinkSpeed before = net.speed();
  const bool is_full = std::ranges::any_of(links, [](const Link& link) { return link.full > 0; });
  std::erase_if(links, [&](const Link& link) { return (is_full ? link.full : link.rate) == 0; });
  if (links.empty()) return before.learned;
  const double slowest = std::ranges::min(links, {}, &Link::rate).rate;
  const double rate = is_full ? slowest : std::max(slowest, before.rate);
  const bool is_first = is_full && before.learned == 0;
  if (!is_first && rate < kChange * before.best_rate() && before.best_rate() < kChange * rate) return before.learned;
  if (net.rank() == 0)
    log_info(concat("the calls so far show that the link between hosts carries ", is_full ? "about " : "at least ",
                    in_mbit(slowest)));
  return rate;
}

Plan plan_by_rate(const Call& call, const Planning& planning, double learned) {
  Plan first = plan_of(call, planning);
  if (learned == 0 || first.encoded || !first.algorithm->cost) return first;
  Planning later = planning;
  later.order.link.rate = learned;
  Plan other = plan_of(call, later);
  const bool has_order = reduces(call.kind) && is_floating(call.in.dtype);
  const bool keeps_bits = !has_order || (adds_in_rank_order(first) && adds_in_rank_order(other));
  return keeps_bits && other.algorithm->cost ? other : first;
}

}  // namespace pycoll

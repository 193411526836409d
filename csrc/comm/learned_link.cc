#include "comm/learned_link.h"

#include <algorithm>
#include <cmath>

#include "algo/collectives.h"
#include "algo/handshake.h"
#include "core/log.h"

namespace pycoll {
namespace {

// A rate replaces the last one if it differs by more than this factor.
constexpr double kChange = 1.2;

// Whether the plan's algorithm adds in rank order and rounds once.
bool adds_in_rank_order(const Plan& plan) {
  return plan.algo() == Algo::direct || plan.algo() == Algo::pairwise;
}

struct Metered {
  double rate = 0, full = 0;
};

// Gathers all ranks' meter readings. This prolongs a call on a distant link, so a small group does it in one round.
std::vector<Metered> allgather_meters(Net& net, const RateMeter& meter) {
  std::vector<Metered> meters(size_t(net.size()));
  meters[size_t(net.rank())] = {meter.rate(), double(meter.is_full())};
  const Buffer all{reinterpret_cast<std::byte*>(meters.data()), 2 * meters.size(), DType::f64};
  const Layout layout = layout_of(Partition{all.count, meters.size()});
  Scratch scratch;
  net.size() <= algo::kMaxAllPairsRanks ? algo::pairwise_allgather(net, all, layout)
                                        : algo::circulant_allgather(net, all, layout, scratch);
  return meters;
}

std::string in_mbit(double rate) {
  const double mbit = rate * 8e-6;
  return concat(mbit < 10 ? std::round(10 * mbit) / 10 : std::round(mbit), " Mbit/s");
}

}  // namespace

// The result is the rate of the slowest link that has been saturated. If none has, the rate can only rise above that of
// init().
double agree_on_rate(Net& net, const RateMeter& meter, const std::vector<int>& sharers) {
  std::vector<Metered> links(size_t(std::ranges::max(sharers)) + 1);
  for (size_t rank = 0; const Metered& each : allgather_meters(net, meter)) {
    Metered& link = links[size_t(sharers[rank++])];
    link.rate += each.rate, link.full += each.full;
  }
  const LinkSpeed before = net.speed();
  const bool is_full = std::ranges::any_of(links, [](const Metered& link) { return link.full > 0; });
  std::erase_if(links, [&](const Metered& link) { return (is_full ? link.full : link.rate) == 0; });
  if (links.empty()) return before.learned;
  const double slowest = std::ranges::min(links, {}, &Metered::rate).rate;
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
  if (learned == 0 || first.encoded || !first.algorithm->cost || first.algorithm->two_levels) return first;
  Planning later = planning;
  later.order.link.rate = learned;
  Plan other = plan_of(call, later);
  const bool has_order = reduces(call.kind) && is_floating(call.in.dtype);
  const bool keeps_bits = !has_order || (adds_in_rank_order(first) && adds_in_rank_order(other));
  return keeps_bits && other.algorithm->cost && !other.algorithm->two_levels ? other : first;
}

}  // namespace pycoll

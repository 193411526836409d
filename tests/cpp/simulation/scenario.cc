#include "scenario.h"

#include <algorithm>

#include "pattern/many_ranks.h"

namespace simulation {

// A job costs about the square of its size, so most are small.
Scenario::Scenario(Random& random, int ranks) {
  const int most = random.chance(0.94) ? 7 : random.chance(0.92) ? 18 : 64;
  layout.ranks = ranks ? ranks : 3 + random.below(most - 2);
  layout.ranks_per_host = ranks > 64 ? 8 : random.chance(0.75) ? 1 : 2;
  layout.latency = random.chance(0.8) ? random.between(50e-6, 1e-3) : random.between(1e-3, 0.03);
  layout.has_udp = random.chance(0.85);
  if (random.chance(0.1))
    layout.nat = random.below(layout.hosts());
  else if (random.chance(0.1))
    layout.proxy = random.below(layout.hosts());
  else if (layout.has_udp && random.chance(0.1))
    layout.loss = 0.005;
  few = random.chance(0.5) ? 4 : pycoll::pattern::kFewRanks;
  continues = random.chance(0.7);
  weights.assign(size_t(layout.ranks), 1);
  if (random.chance(0.1)) weights[size_t(random.below(layout.ranks))] = 3;
  double begin = random.between(0, 1);
  for (int count = 1 + random.below(3); count > 0; --count) {
    const Fault& fault = faults.emplace_back(draw_fault(random, begin));
    last_change = std::max(last_change, fault.end == kNever ? begin : fault.end);
    // The next one comes at once, during the recovery, or at any time.
    begin += random.chance(0.3)   ? random.between(0, 0.01)
             : random.chance(0.4) ? random.between(2.5, 3)
                                  : random.between(0, 2);
  }
}

Fault Scenario::draw_fault(Random& random, double begin) const {
  using enum Fault::Kind;
  constexpr Fault::Kind kKinds[] = {kill, kill, kill,  pause,  cut,    cut,           cut,
                                    cut,  cut,  reset, forget, forget, no_descriptors};
  Fault fault{kKinds[random.below(std::size(kKinds))], begin, begin, random.below(layout.ranks)};
  if (layout.proxy >= 0 && random.chance(0.5))
    fault.kind = proxy_restart, fault.rank = layout.proxy * layout.ranks_per_host;
  if (fault.kind == kill) {  // It reads nothing while the kernel frees its memory.
    fault.end += random.chance(0.5) ? 0 : random.between(0, 0.7);
  } else if (fault.kind == reset || fault.kind == forget) {
    fault.share = random.chance(0.5) ? 1 : 0.3;
    fault.fate = fault.kind == forget && random.chance(0.7) ? Fate::drop : Fate::reset;
  } else {
    fault.end += random.chance(0.3) ? random.between(0, 1) : random.between(1, 6);
    const bool may_last =
        continues && (fault.kind == cut || fault.kind == pause) && std::ranges::count(faults, kNever, &Fault::end) == 0;
    if (may_last && random.chance(0.25)) fault.end = kNever;
  }
  if (fault.kind != cut && fault.kind != proxy_restart) return fault;
  enum Shape { host, partition, pair } const shape = fault.kind == cut ? Shape(random.below(3)) : host;
  const int own = layout.host_of(fault.rank), other = (own + 1 + random.below(layout.hosts() - 1)) % layout.hosts();
  for (int each = 0; each < layout.hosts(); ++each) {
    fault.from.push_back(each == own || (shape == partition && each != other && random.chance(0.5)));
    fault.to.push_back(shape == pair ? each == other : !fault.from.back());
  }
  fault.fate = fault.kind == cut ? Fate(1 + random.below(3)) : Fate::reset;
  fault.is_one_way = fault.kind == cut && random.chance(0.3);
  if (random.chance(0.5)) std::swap(fault.from, fault.to);
  return fault;
}

bool Scenario::has(Fault::Kind kind) const {
  return std::ranges::count(faults, kind, &Fault::kind) > 0;
}

std::string Fault::describe() const {
  constexpr const char* kKinds[] = {"kill", "pause", "cut", "reset", "forget", "proxy restart", "no descriptors"};
  constexpr const char* kFates[] = {"", " by drops", " by resets", " by ICMP"};
  const auto names = [](const std::vector<bool>& hosts) {
    std::string text;
    for (size_t host = 0; host < hosts.size(); ++host) text += hosts[host] ? concat(" ", host) : "";
    return text;
  };
  return concat(kKinds[size_t(kind)], kFates[size_t(fate)],
                from.empty() ? concat(" at rank ", rank)
                             : concat(" of hosts", names(from), is_one_way ? " ->" : " <->", names(to)),
                " from ", begin, " to ", end, " s");
}

std::string Scenario::describe() const {
  std::string text = concat(layout.ranks, " ranks on ", layout.hosts(), " hosts, latency ", layout.latency, " s",
                            continues ? ", fault-tolerant" : "", layout.ranks > few ? ", sparse" : "",
                            layout.has_udp ? "" : ", no UDP", layout.loss > 0 ? ", lossy" : "",
                            layout.nat < 0 ? "" : concat(", NAT at host ", layout.nat),
                            layout.proxy < 0 ? "" : concat(", proxy at host ", layout.proxy));
  for (const Fault& fault : faults) text += "; " + fault.describe();
  return text;
}

}  // namespace simulation

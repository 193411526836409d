#include "predict/schedule.h"

#include <numeric>

#include "algo/local.h"
#include "algo/lone_hosts.h"
#include "comm/runner.h"
#include "core/dry_run.h"
#include "core/error.h"

namespace pycoll::predict {
namespace {

// A call whose arrays are never touched, and so take no pages.
struct UntouchedCall {
  Scratch in, out, residual;
  codec::Feedback feedback;
  Call call;

  UntouchedCall(const Collective& collective, size_t ranks) {
    const bool gathers = collective.kind == Kind::allgather;
    call.kind = collective.kind;
    call.algo = collective.algo;
    call.in = algo::borrow(in, collective.count, collective.dtype);
    call.out = algo::borrow(out, collective.count * (gathers ? ranks : 1), collective.dtype);
    if (gathers) call.layout = layout_of(Partition{call.out.count, ranks});
    if (!collective.codec) return;
    feedback.residual = algo::borrow(residual, collective.count, DType::f32);
    call.compression.codec = collective.codec;
    call.compression.feedback = &feedback;
  }
};

// A host's shared memory, in which only the copies take time.
class UntouchedHost final : public Recorder, public SharedMemory {
 public:
  using Recorder::Recorder;
  SharedMemory* shared() override { return this; }
  void barrier(Deadline) override {}
  size_t allocate(size_t) override { return 0; }
  std::byte* bounce(int, size_t) override { return host_buffer().data(); }
  size_t bounce_bytes() const override { return kHostBufferBytes; }
  Bytes host_buffer() override { return memory_.get(kHostBufferBytes); }

 private:
  Scratch memory_;
};

void check(const Job& job, const Collective& collective, int rank) {
  constexpr int64_t kMostRanks = 1 << 24;  // A ticket of Net has room for this many.
  PYCOLL_CHECK(job.nodes > 0 && job.per_node > 0 && int64_t(job.nodes) * job.per_node <= kMostRanks, "record: got ",
               job.nodes, " nodes of ", job.per_node, " ranks, wanted 1 to ", kMostRanks, " ranks");
  const bool are_whole = job.per_host == 0 && std::ranges::all_of(job.sites, [](int nodes) { return nodes > 0; }) &&
                         std::accumulate(job.sites.begin(), job.sites.end(), int64_t(0)) == job.nodes;
  PYCOLL_CHECK(job.sites.empty() || are_whole, "record: wanted sites that divide the ", job.nodes, " nodes among them");
  PYCOLL_CHECK(rank >= 0 && rank < job.ranks(), "record: got rank ", rank, ", wanted one of ", job.ranks());
  PYCOLL_CHECK(collective.kind == Kind::allreduce || collective.kind == Kind::allgather, "record: got ",
               name_of(collective.kind), ", wanted allreduce or allgather");
  PYCOLL_CHECK(collective.count > 0 && collective.count <= UINT32_MAX, "record: got ", collective.count,
               " elements, wanted 1 to ", UINT32_MAX);
}

}  // namespace

Schedule record(const Job& job, const Collective& collective, int rank) {
  check(job, collective, rank);
  std::vector<Event> events;
  Recorder transport(events, rank, job.ranks());
  transport.set_pipeline(job.pipeline);
  transport.set_round_trip(job.round_trip);
  transport.set_speed(job.link);
  transport.mirror();

  Planning planning;
  planning.size = job.ranks();
  planning.medium = algo::Medium::messages;
  planning.round_trip = job.round_trip;
  std::vector<int> node_of;
  for (int each = 0; each < job.ranks(); ++each) node_of.push_back(each / job.per_node);
  if (job.per_host > 0) {
    planning.set_order({node_of});
    const int hosts = (job.per_node + job.per_host - 1) / job.per_host;
    for (int each = 0; int& node : node_of) node = node * hosts + each++ % job.per_node / job.per_host;
  }
  if (!job.sites.empty()) {
    std::vector<int> site_of;
    for (int site = 0; const int nodes : job.sites) site_of.insert(site_of.end(), size_t(nodes * job.per_node), site++);
    planning.set_order({site_of});
  }
  planning.set_nodes(node_of);
  planning.order.link = job.link;
  const pattern::Topology topology(node_of, planning.order.site_of);
  planning.slow_hosts = algo::slow_hosts_of(topology, job.link);

  UntouchedCall untouched(collective, size_t(job.ranks()));
  PYCOLL_CHECK(algo::accepts(selection_input_of(untouched.call, planning)), "record: ", name_of(collective.algo),
               " is no algorithm for ", name_of(collective.kind), " by messages");
  const Plan plan = plan_of(untouched.call, planning);
  const Range neighbours = topology.hosts[topology.host_of(rank)];
  UntouchedHost host(events, rank - int(neighbours.begin), int(neighbours.count));
  int rails = plan.path == Path::leaders;
  if (plan.algo() == Algo::multilevel && !plan.encoded && !rails)
    rails = int(algo::multilevel_rails(topology, untouched.call.out.bytes())) * planning.nodes / job.nodes;

  CollectiveRunner runner({transport, rails ? &host : nullptr}, planning, std::move(node_of));
  const DryRun dry([&](Task task, size_t count) { transport.note(task, count); });
  runner.run(untouched.call, false, Deadline::after(60));
  return {job, rank, plan.algo(), std::move(events), rails};
}

}  // namespace pycoll::predict

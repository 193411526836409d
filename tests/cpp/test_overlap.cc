// Queued collectives overlap between hosts, and drawn programs cannot tell that from running in turn.
#include <numeric>
#include <random>

#include "check.h"
#include "compressed.h"
#include "tcp_job.h"

using namespace pycoll;
using compressed::Floats;

namespace {

using Group = std::vector<std::shared_ptr<Communicator>>;

// Hosts with so many ranks each, which take their link for one of 16 Mbit/s.
struct Hosts {
  std::vector<int> ranks;
  double round_trip;
  int size() const { return std::accumulate(ranks.begin(), ranks.end(), 0); }
};

Group make_group(tcp_job::Job& job, const Hosts& hosts) {
  Options options;
  options.timeout = 30;
  for (size_t host = 0; host < hosts.ranks.size(); ++host)
    options.node_of.insert(options.node_of.end(), size_t(hosts.ranks[host]), int(host));
  std::vector<LinkAddress> addresses;
  for (const auto& link : job.links) addresses.push_back({link->rank(), link->new_inbox()});
  Group group;
  for (const int ranks : hosts.ranks) {
    const int first = int(group.size());
    const auto segment = Segment::local(ShmTransport::segment_bytes(ranks, true));
    for (int rank = first; rank < first + ranks; ++rank) {
      std::shared_ptr<Transport> node;
      if (ranks > 1) node = std::make_shared<ShmTransport>(segment, rank - first, threads::members(first, ranks), 1);
      const auto world = std::make_shared<TcpTransport>(
          job.links[size_t(rank)], rank, threads::members(0, hosts.size()), addresses,
          node ? std::shared_ptr<Peers>(node, &node->peers()) : nullptr, true, hosts.round_trip);
      group.push_back(std::make_shared<Communicator>(node, world, options));
      group.back()->set_order(
          {.site_of = std::vector<int>(size_t(hosts.size())), .link = {2e6, hosts.round_trip, false}});
    }
  }
  return group;
}

Buffer buffer_of(Floats& x, size_t count) {
  return {reinterpret_cast<std::byte*>(x.data()), count, DType::f32};
}

Call sum_of(Floats& x) {
  Call call;
  call.kind = Kind::allreduce;
  call.in = call.out = buffer_of(x, x.size());
  return call;
}

std::string text_of(const std::exception_ptr& error) {
  try {
    if (error) std::rethrow_exception(error);
  } catch (const std::exception& raised) {
    return raised.what();
  }
  return "";
}

bool contains(const std::string& text, const char* words) {
  return text.find(words) != std::string::npos;
}

// ---- Drawn programs

constexpr size_t kArrays = 24, kLongest = 60'000, kResiduals = 3, kFeedbackCount = 9'000;

struct Step {
  Kind kind;
  Algo algo;
  size_t in, out, count;  // The first two are arrays, and the third counts a chunk where there are chunks.
  int root, late, wrong;  // The last two are ranks, or -1.
  std::shared_ptr<codec::Codec> codec;
  size_t feedback;  // None from kResiduals on.
};

std::vector<Step> draw(unsigned seed, int ranks, size_t steps) {
  std::mt19937 random(seed);
  const auto below = [&](size_t limit) { return size_t(random()) % limit; };
  const auto rarely_a_rank = [&](size_t one_in) { return below(one_in) ? -1 : int(below(size_t(ranks))); };
  const Kind kinds[] = {Kind::allreduce,      Kind::allreduce, Kind::allreduce, Kind::allreduce,
                        Kind::reduce_scatter, Kind::allgather, Kind::broadcast, Kind::reduce,
                        Kind::gather,         Kind::scatter,   Kind::alltoall,  Kind::sendrecv};
  const std::shared_ptr<codec::Codec> codecs[] = {compressed::blocks(codec::ValueFormat::int8), compressed::topk(0.05),
                                                  std::make_shared<codec::SharedScale>(8, 256)};
  std::vector<Step> program;
  while (program.size() < steps) {
    Step step{below(40) ? kinds[below(std::size(kinds))] : Kind::barrier,
              Algo::automatic,
              below(kArrays),
              0,
              0,
              int(below(size_t(ranks))),
              rarely_a_rank(25),
              -1,
              nullptr,
              kResiduals};
    const bool is_whole = step.kind == Kind::allreduce || step.kind == Kind::reduce || step.kind == Kind::broadcast;
    const bool is_in_place = step.kind == Kind::broadcast || (step.kind == Kind::allreduce && below(2));
    step.out = is_in_place ? step.in : (step.in + 1 + below(kArrays - 1)) % kArrays;
    const size_t limits[] = {4, 300, 6'000, kLongest};
    step.count = below(limits[below(4)]) / (is_whole ? 1 : size_t(ranks));
    if (step.kind == Kind::allreduce && below(2)) {
      step.codec = codecs[below(std::size(codecs))];
      if ((step.feedback = below(2 * kResiduals)) < kResiduals) step.count = kFeedbackCount;
    } else if (step.kind != Kind::sendrecv && below(2)) {
      const std::vector<Algo> named = threads::algorithms_for(step.kind, algo::Medium::messages);
      step.algo = named[below(named.size())];
    }
    if (step.kind == Kind::allreduce && step.feedback >= kResiduals) step.wrong = rarely_a_rank(12);
    program.push_back(step);
  }
  return program;
}

// All that a rank can see of a program.
struct Seen {
  std::vector<Floats> arrays, residuals;
  std::vector<std::string> errors, events;
  std::vector<uint64_t> counters;
  bool operator==(const Seen&) const = default;
};

Call call_of(const Step& step, Seen& own, std::vector<codec::Feedback>& feedbacks, int rank, int ranks) {
  Call call;
  call.kind = step.kind, call.algo = step.algo, call.op = ReduceOp::avg;
  if (rooted(step.kind)) call.root = step.root;
  if (step.kind == Kind::sendrecv) call.root = (rank + 1) % ranks, call.source = (rank + ranks - 1) % ranks;
  const size_t chunk = step.count + (rank == step.wrong), all = chunk * size_t(ranks);
  size_t in = chunk, out = chunk;
  if (step.kind == Kind::barrier) in = out = 0;
  if (step.kind == Kind::reduce && rank != step.root) out = 0;
  if (step.kind == Kind::reduce_scatter || step.kind == Kind::alltoall) in = all;
  if (step.kind == Kind::allgather || step.kind == Kind::alltoall) out = all;
  if (step.kind == Kind::gather) out = rank == step.root ? all : 0;
  if (step.kind == Kind::scatter) in = rank == step.root ? all : 0;
  call.in = buffer_of(own.arrays[step.in], in), call.out = buffer_of(own.arrays[step.out], out);
  call.compression.codec = step.codec;
  if (step.feedback < kResiduals) call.compression.feedback = &feedbacks[step.feedback];
  if (step.kind != Kind::sendrecv) set_counts(call, rank, ranks, {}, {});
  return call;
}

Seen run_program(Communicator& comm, const std::vector<Step>& program, bool waits_at_once) {
  const int rank = comm.rank();
  Seen own{{}, std::vector(kResiduals, Floats(kFeedbackCount)), {}, {}, {}};
  for (size_t i = 0; i < kArrays; ++i) own.arrays.push_back(compressed::input(rank + 100 * int(i), kLongest + 1));
  std::vector<codec::Feedback> feedbacks(kResiduals);
  for (size_t i = 0; i < kResiduals; ++i) feedbacks[i].residual = buffer_of(own.residuals[i], kFeedbackCount);
  std::vector<std::shared_ptr<Work>> works;
  std::shared_ptr<Work> previous;
  std::atomic<bool> is_in_order = true;
  for (const Step& step : program) {
    if (rank == step.late && !waits_at_once) rest(0.003);
    works.push_back(comm.submit(call_of(step, own, feedbacks, rank, comm.size()), nullptr));
    // Nothing waits for a message that has started, so the program has to.
    if (waits_at_once || step.kind == Kind::sendrecv) works.back()->wait(Work::kForever);
    if (step.kind == Kind::sendrecv) continue;
    works.back()->when_done([&is_in_order, previous] {
      if (previous && !previous->ended()) is_in_order = false;
    });
    previous = works.back();
  }
  CHECK(comm.await_idle(120) && is_in_order);
  for (const auto& work : works) own.errors.push_back(text_of(work->exception()));
  for (const trace::Event& event : comm.trace()->events().read(0, SIZE_MAX).records) {
    if (point_to_point(event.signature.kind)) continue;
    CHECK(std::accumulate(event.phases.begin(), event.phases.end(), Ticks(0)) <= event.ended - event.started);
    own.events.push_back(concat(event.sequence, describe(event.signature), name_of(event.algo), int(event.outcome)));
  }
  const Communicator::Stats stats = comm.stats();
  own.counters = {stats.operations, stats.failures, stats.wire_bytes};
  for (const codec::Feedback& feedback : feedbacks) own.counters.push_back(feedback.report.sent);
  return own;
}

void compare_programs(const Hosts& hosts) {
  const int ranks = hosts.size();
  const unsigned seeds = check::flag("PYCOLL_TEST_FULL") ? 200 : check::flag("PYCOLL_TEST_QUICK") ? 1 : 2;
  tcp_job::Job job(ranks);
  for (unsigned seed = 0; seed < seeds; ++seed) {
    const std::vector<Step> program = draw(seed * 100 + unsigned(ranks), ranks, 100);
    const Group in_turn = make_group(job, hosts), queued = make_group(job, hosts);
    std::vector<Seen> all_wanted(in_turn.size()), all_got(in_turn.size());
    threads::run(ranks,
                 [&](int rank) { all_wanted[size_t(rank)] = run_program(*in_turn[size_t(rank)], program, true); });
    // Ranks may differ in whether they overlap their calls.
    const int waiting = seed % 2 ? int(seed) % ranks : -1;
    threads::run(
        ranks, [&](int rank) { all_got[size_t(rank)] = run_program(*queued[size_t(rank)], program, rank == waiting); });
    for (size_t rank = 0; rank < all_got.size(); ++rank) {
      const Seen &got = all_got[rank], &wanted = all_wanted[rank];
      for (size_t i = 0; i < program.size(); ++i) {
        CHECK(got.errors[i] == wanted.errors[i], "step ", i, ": ", got.errors[i], " instead of ", wanted.errors[i]);
        CHECK(program[i].wrong < 0 ? got.errors[i].empty() : contains(got.errors[i], " called "), got.errors[i]);
      }
      CHECK(got.events == wanted.events && got.counters == wanted.counters, "seed ", seed, " on ", ranks, " ranks");
      CHECK(got == wanted, "seed ", seed, " on ", ranks, " ranks");
    }
  }
}

// Rank 0 queues these calls while rank 1 is late. Then `begun` of them have begun, and no more.
void check_begun(size_t begun, const std::function<std::vector<Call>(std::vector<Floats>&)>& make_calls) {
  tcp_job::Job job(2);
  const Group group = make_group(job, {{1, 1}, 0});
  std::vector<Floats> arrays[2] = {std::vector(20, Floats(100, 1)), std::vector(20, Floats(100, 1))};
  std::vector<std::shared_ptr<Work>> works;
  for (const Call& call : make_calls(arrays[0])) works.push_back(group[0]->submit(call, nullptr));
  CHECK(tcp_job::eventually([&] { return group[0]->trace()->under_way().size() >= begun; }));
  rest(0.02);
  CHECK(group[0]->trace()->begun() == begun, group[0]->trace()->begun());
  for (Call& call : make_calls(arrays[1])) group[1]->run(call);
  for (const auto& work : works) CHECK(work->wait(60) && !work->exception());
  CHECK(group[0]->await_idle(60));
}

}  // namespace

TEST("at most 16 calls begin while the first one waits") {
  check_begun(16, [](std::vector<Floats>& arrays) {
    std::vector<Call> calls;
    for (Floats& x : arrays) calls.push_back(sum_of(x));
    return calls;
  });
}

TEST("a call waits for one that has its array, and so do all behind it") {
  check_begun(2, [](auto& x) { return std::vector{sum_of(x[0]), sum_of(x[1]), sum_of(x[0]), sum_of(x[2])}; });
}

TEST("a barrier waits for all earlier calls, and so does a call that has to run alone") {
  Call barrier;
  barrier.kind = Kind::barrier;
  check_begun(1, [&](auto& x) { return std::vector{sum_of(x[0]), barrier, sum_of(x[1])}; });
  check_begun(1, [](auto& x) {
    std::vector calls{sum_of(x[0]), sum_of(x[1])};
    calls[0].runs_alone = true;
    return calls;
  });
}

TEST("later calls take only a part of the link from the oldest") {
  check_begun(3, [](std::vector<Floats>& arrays) {
    std::vector<Call> calls;
    for (Floats& x : arrays) calls.push_back(sum_of(x = Floats(50'000, 1)));  // Each takes the link for 0.2 s.
    return calls;
  });
}

TEST("a call's timeout counts from the end of the one before it") {
  tcp_job::Job job(2);
  const Group group = make_group(job, {{1, 1}, 0});
  std::vector<Floats> x(4, Floats(10, 1));
  Call hurried = sum_of(x[1]);
  hurried.timeout = 0.05;
  const std::shared_ptr<Work> works[] = {group[0]->submit(sum_of(x[0]), nullptr), group[0]->submit(hurried, nullptr),
                                         group[0]->submit(sum_of(x[2]), nullptr)};
  CHECK(!works[1]->wait(0.3));
  Call first = sum_of(x[3]);
  group[1]->run(first);
  CHECK(works[2]->wait(60) && !works[0]->exception() && x[0] == Floats(10, 2));
  const std::string text = text_of(works[1]->exception());
  CHECK(contains(text, "(operation 2): rank 0 exceeded its timeout waiting for rank 1"), text);
  CHECK(text_of(works[2]->exception()) == text && group[0]->stats().failures == 1);
}

TEST("a failed rank ends all calls that it has not made, and none that it has") {
  for (const Hosts& hosts : {Hosts{{1, 1, 1}, 0}, Hosts{{2, 2}, 0.032}}) {
    const int ranks = hosts.size();
    tcp_job::Job job(ranks);
    const Group group = make_group(job, hosts);
    std::atomic<int> served = 0;
    threads::run(ranks, [&](int rank) {
      std::vector<Floats> arrays(rank == 1 ? 5 : 30, Floats(5'000, 1));
      std::vector<std::shared_ptr<Work>> works;
      for (Floats& x : arrays) works.push_back(group[size_t(rank)]->submit(sum_of(x), nullptr));
      for (size_t i = 0; i < works.size(); ++i) {
        CHECK(works[i]->wait(60));
        const std::string text = text_of(works[i]->exception());
        CHECK(i < 5 ? text.empty() : contains(text, "rank 1 on host loopback gives up"), text);
        CHECK(i >= 5 || arrays[i] == Floats(5'000, float(ranks)));
        served += i == 4;
      }
      if (rank != 1) return;
      CHECK(tcp_job::eventually([&] { return served == ranks; }));
      group[1]->abort("gives up");
    });
  }
}

TEST("the totals count the time of calls that overlap once") {
  tcp_job::Job job(2);
  const Group group = make_group(job, {{1, 1}, 0});
  const double begin = Deadline::now();
  threads::run(2, [&](int rank) {
    std::vector<Floats> arrays(10, Floats(10, 1));
    if (rank == 1) CHECK(tcp_job::eventually([&] { return group[0]->trace()->begun() == 10; }));
    if (rank == 1) rest(0.1);
    for (Floats& x : arrays) group[size_t(rank)]->submit(sum_of(x), nullptr);
    CHECK(group[size_t(rank)]->await_idle(60));
  });
  const double elapsed = Deadline::now() - begin;
  const trace::Totals& totals = group[0]->trace()->totals();
  for (const int64_t sum : {totals.series().at(0).sums[trace::Series::time], totals.waited_for().at(1)})
    CHECK(0.09 < 1e-9 * double(sum) && 1e-9 * double(sum) < 1.05 * elapsed);
}

TEST("drawn programs on near hosts") {
  for (const Hosts& hosts : {Hosts{{1, 1}, 0}, Hosts{{1, 1, 1, 1, 1}, 0}, Hosts{std::vector(9, 1), 0}})
    compare_programs(hosts);
}

TEST("drawn programs on distant hosts") {
  for (const Hosts& hosts : {Hosts{{1, 1}, 0.032}, Hosts{{1, 1, 1}, 0.032}}) compare_programs(hosts);
}

TEST("drawn programs with several ranks on a host") {
  for (const Hosts& hosts : {Hosts{{2, 2}, 0}, Hosts{{3, 3}, 0.032}, Hosts{{2, 1, 2}, 0.032}}) compare_programs(hosts);
}

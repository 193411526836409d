// Which algorithm a call gets and what it sends, as digests over grids of calls.
//
// Tuning changes them: SHOW_CHOICES=1 prints a line for each call, so that two builds can be compared with diff.
#include "../../tools/recording.h"
#include "algo/local.h"
#include "check.h"
#include "codec/blocks.h"
#include "codec/tiles.h"
#include "threads.h"

using namespace pycoll;
using algo::Medium;
using Codec = std::shared_ptr<const codec::Codec>;

namespace {

// FNV-1a.
struct Digest {
  uint64_t value = 1469598103934665603u;
  void add(auto... words) { ((value = (value ^ uint64_t(words)) * 1099511628211u), ...); }
};

struct Collective {
  Kind kind;
  std::vector<Algo> named;
  uint64_t plans, messages;
};
using enum Algo;
const Collective kCollectives[] = {
    {Kind::allreduce,
     {ring, tree, doubling, halving, circulant, pairwise, hierarchical},
     0xcfc8bac2551e2063,
     0x722dcda1793ab781},
    {Kind::reduce_scatter, {ring, circulant, pairwise}, 0x7103b51fb1a37f07, 0x597b215e8fb7c51c},
    {Kind::allgather, {ring, circulant, pairwise}, 0xf9f65c341bd70427, 0xf1ca99a9e57e522e},
    {Kind::broadcast, {tree}, 0x47707e21a7ab0d43, 0xc3e83ed13a18e3e7},
    {Kind::reduce, {tree}, 0x990edc518dbf4fa3, 0x1551b38f0bcd8e1f},
    {Kind::gather, {tree, pairwise}, 0x7b9c7bf6b2573e87, 0x887750aee3fcf989},
    {Kind::scatter, {tree, pairwise}, 0x60705329d0b57cc3, 0x8d139805dfd78434},
    {Kind::alltoall, {pairwise}, 0xe2305a1cdde15bc3, 0x5de1feca7ba7c2fa},
    {Kind::barrier, {dissemination}, 0xe6ed62b9fd89f983, 0x0606edf6124d400b},
};

bool has_chunks(Kind kind) {
  return kind != Kind::allreduce && kind != Kind::broadcast && kind != Kind::reduce && kind != Kind::barrier;
}

std::vector<Codec> codecs_for(Kind kind) {
  if (kind != Kind::allreduce && kind != Kind::reduce_scatter && kind != Kind::allgather) return {};
  std::vector<Codec> all{codec::make({codec::ValueFormat::int8}),
                         codec::make({codec::ValueFormat::f16}),
                         codec::Tiled::int2(64),
                         codec::Tiled::top_k({0.125, 0}, 256, 16),
                         std::make_shared<codec::TopK>(codec::Sparsity{0.01, 0}, true, codec::ValueFormat::f32),
                         std::make_shared<codec::RandomK>(codec::Sparsity{0.25, 0}, 7)};
  if (kind == Kind::allreduce) all.push_back(std::make_shared<codec::SharedScale>(16, 256));
  return all;
}

// The forms of one rank's call on about `count` elements in all. Their arrays have no memory yet.
std::vector<Call> calls_of(const Collective& collective, size_t count, int rank, int ranks) {
  const Kind kind = collective.kind;
  const size_t chunk = (count + size_t(ranks) - 1) / size_t(ranks);
  Call plain;
  plain.kind = kind;
  plain.in.dtype = plain.out.dtype = DType::f32;
  if (has_chunks(kind)) plain.layout = layout_of(std::vector<size_t>(size_t(ranks), chunk));
  if (kind == Kind::alltoall) plain.received = plain.layout;
  const size_t whole = kind == Kind::barrier ? 0 : has_chunks(kind) ? total_of(plain.layout) : count;
  plain.in.count = kind == Kind::allgather || kind == Kind::gather ? chunk : whole;
  plain.out.count = kind == Kind::reduce_scatter || kind == Kind::scatter ? chunk : whole;
  if (rank != 0 && kind == Kind::scatter) plain.in.count = 0;
  if (rank != 0 && (kind == Kind::gather || kind == Kind::reduce)) plain.out.count = 0;

  std::vector<Call> calls{plain, plain};
  calls.back().in.dtype = calls.back().out.dtype = DType::bf16;
  if (has_chunks(kind)) calls.emplace_back(plain).uneven = true;
  for (const Codec& codec : codecs_for(kind))
    for (const bool intra_node : {false, true}) calls.emplace_back(plain).compression = {codec, nullptr, 3, intra_node};
  for (Call call : std::vector(calls))
    for (const Algo algo : collective.named) {
      call.algo = algo;
      const Planning planning{ranks, ranks, Medium::messages, automatic, {}};
      if (!call.compression.codec || (algo != hierarchical && algo::accepts(selection_input_of(call, planning))))
        calls.push_back(call);
    }
  return calls;
}

std::string text_of(const Call& call, int ranks, int nodes) {
  return concat(describe(signature_of(call)), " ", call.compression.codec ? call.compression.codec->describe() : "",
                call.compression.intra_node ? " intra_node" : "", " on ", ranks, " ranks, ", nodes, " nodes");
}

void note(Digest& digest, const Call& call, int ranks, int nodes, uint64_t outcome) {
  static const bool shows = check::flag("SHOW_CHOICES");
  if (shows) std::puts(concat(text_of(call, ranks, nodes), ": ", outcome).c_str());
  digest.add(outcome, outcome >> 32);
}

void compare(uint64_t Collective::* stored, const std::function<void(const Collective&, Digest&)>& walk) {
  std::string changed;
  for (const Collective& collective : kCollectives) {
    Digest digest;
    walk(collective, digest);
    if (digest.value != collective.*stored) changed += concat(" ", name_of(collective.kind), "=", digest.value);
  }
  CHECK(changed.empty(), "other digests:", changed);
}

LinkSpeed link_with(double round_trip) {
  return round_trip > 0 ? LinkSpeed{8e6, round_trip, false} : LinkSpeed{};
}

// Groups of every layout, without settings, with each PYCOLL_ALGO, and with tuned tables.
std::vector<Planning> plannings_of(const Collective& collective, int ranks) {
  std::vector<Planning> all(1);
  all[0].size = ranks;
  for (const int nodes : {1, (ranks + 3) / 4, ranks})
    for (const double round_trip : {0.0, 0.002, 0.05})
      all.push_back({ranks, nodes, Medium::messages, automatic, {}, round_trip});
  for (Planning& each : all) {
    each.largest_node = (ranks + each.nodes - 1) / each.nodes;
    each.order.link = link_with(each.round_trip);
  }
  for (const Planning& plain : std::vector(all)) {
    for (int algo = int(ring); algo <= int(nccl); ++algo) all.emplace_back(plain).algo = Algo(algo);
    for (const bool on_device : {false, true}) {
      std::vector<algo::Rule> rules{{collective.kind, plain.medium, ranks + 1, 0, collective.named[0], on_device}};
      size_t bytes = 16;
      for (const Algo algo : {collective.named.back(), halving, collective.named[0], direct, nccl})
        rules.push_back({collective.kind, plain.medium, ranks, bytes *= 16, algo, on_device});
      all.emplace_back(plain).table = algo::Table(rules);
    }
  }
  return all;
}

// The plan in the terms of that release, whose flags the digests were made of.
uint64_t outcome_of(const Call& call, const Planning& planning) {
  const Plan plan = plan_of(call, planning);
  // It stored a tuned table's first choice, and replaced it by the eager path only when the widened call ran.
  const Algo first = algo::choose(selection_input_of(call, planning), planning.table).algo;
  CHECK(plan.algo() == first || (plan.widen && plan.is_eager() && planning.medium == Medium::shared));
  const bool eager = plan.is_eager() && plan.algo() == first, in_handshake = plan.path == Path::in_handshake;
  const bool is_inline =
      eager && call.device.is_host() &&
      (planning.medium == Medium::shared ? plan.path == Path::eager_inline : plan.bytes <= sizeof Arrival::payload);
  // It gave these calls names that did not say what ran. Their messages are compared below.
  const bool misnamed = plan.encoded || (plan.kind == Kind::barrier && in_handshake);
  return uint64_t((misnamed ? 0 : int(first)) * 10000 + plan.widen * 1000 + eager * 100 + is_inline * 10 +
                  in_handshake);
}

// The sizes of nodes.
const std::vector<int> kLayouts[] = {
    {1, 1}, {1, 1, 1},         {4}, {2, 2}, {3, 2}, std::vector(9, 1), {8, 8}, std::vector(17, 1), {6, 6, 6},
    {9, 8}, std::vector(17, 2)};

void give_memory(Call& call, Scratch& in, Scratch& out) {
  call.in = algo::borrow(in, call.in.count, call.in.dtype);
  call.out = algo::borrow(call.kind == Kind::broadcast ? in : out, call.out.count, call.out.dtype);
}

// Of every send, receive, wait and kernel of rank 0.
uint64_t messages_of(Call call, const Planning& planning, const std::vector<int>& node_of) {
  Recording recording(planning.size);
  Recorder transport(recording.trace(0), 0, planning.size);
  transport.set_round_trip(planning.round_trip);
  transport.set_speed(planning.order.link);
  transport.mirror();
  CollectiveRunner runner({transport, nullptr}, planning, node_of);
  Scratch in, out;
  give_memory(call, in, out);
  const DryRun dry([&](Task task, size_t count) { transport.note(task, count); });
  runner.run(call, false, Deadline::after(60));
  Digest digest;
  for (const Event& event : recording.trace(0)) digest.add(event.kind, event.peer, event.bytes);
  return digest.value;
}

void for_recorded_calls(const Collective& collective,
                        const std::function<void(Call, const Planning&, const std::vector<int>&)>& body) {
  for (const std::vector<int>& nodes : kLayouts) {
    std::vector<int> node_of;
    for (size_t node = 0; node < nodes.size(); ++node) node_of.insert(node_of.end(), size_t(nodes[node]), int(node));
    for (const double round_trip : {0.0, 0.05}) {
      Planning planning{int(node_of.size()), int(nodes.size()), Medium::messages, automatic, {}, round_trip};
      planning.set_nodes(node_of);
      planning.order.link = link_with(round_trip);
      for (const size_t count : {600, 40'000, 1'200'000})
        for (const Call& call : calls_of(collective, count, 0, planning.size))
          if (call.kind != Kind::alltoall || !call.uneven) body(call, planning, node_of);  // Counts need real peers.
    }
  }
}

// Runs the call on numbers whose sum depends on their order.
uint64_t bits_of(Communicator& comm, Call call) {
  Scratch in, out;
  give_memory(call, in, out);
  std::vector<float> numbers(call.in.count);
  for (size_t i = 0; i < numbers.size(); ++i)
    numbers[i] = float(int((i + 1) * size_t(2 * comm.rank() + 7919) % 100003) - 50000) / 977;
  const Buffer input{const_cast<std::byte*>(call.in.data), call.in.count, call.in.dtype};
  if (input.count && is_half(input.dtype))
    kernels::narrow_into(input, numbers.data());
  else
    std::ranges::copy(std::as_bytes(std::span(numbers)), input.data);
  comm.run(call);
  Digest digest;
  for (const std::byte byte : call.out.span()) digest.add(byte);
  return digest.value;
}

Algo last_algorithm(const Communicator& comm) {
  return comm.trace()->events().read(comm.trace()->begun() - 1, 1).records.at(0).algo;
}

const threads::Shape kShapes[] = {{3}, {3, {1, 1, 1}}, {4, {2, 2}}, {17, {9, 8}}, {18, {6, 6, 6}}};

}  // namespace

TEST("selection: plans are the recorded ones") {
  compare(&Collective::plans, [](const Collective& collective, Digest& digest) {
    for (const int ranks : {1, 2, 3, 8, 9, 16, 17, 64}) {
      const std::vector<Planning> plannings = plannings_of(collective, ranks);
      for (size_t power = 1; power <= 1 << 26; power *= power < 1024 ? 32 : 2)
        for (const size_t count : {power, power + 1})
          for (Call& call : calls_of(collective, count, 0, ranks)) {
            const bool is_plain = !call.compression.codec && call.algo == automatic;
            if (!is_plain && (count != power || (call.compression.codec && call.algo != automatic))) continue;
            for (const Device device : {Device{}, Device{0}}) {
              call.device = device;
              for (const Planning& planning : std::span(plannings).first(is_plain ? plannings.size() : 22))
                note(digest, call, ranks, planning.nodes, outcome_of(call, planning));
            }
          }
    }
  });
}

TEST("selection: every codec has an algorithm between sites that were measured") {
  for (const Codec& codec : codecs_for(Kind::allreduce)) {
    algo::SelectionInput input{Kind::allreduce, DType::f32, 1 << 20, 4, 4, algo::Medium::messages};
    input.codec = codec.get();
    input.sites = input.largest_site = 2;
    input.site_speedup = 1000;
    const bool is_hierarchical = algo::choose(input, {}).algo == hierarchical;
    CHECK(is_hierarchical == !codec->properties().is_sparse, codec->describe());
  }
}

TEST("selection: messages are the recorded ones") {
  compare(&Collective::messages, [](const Collective& collective, Digest& digest) {
    for_recorded_calls(collective, [&](Call call, const Planning& planning, const std::vector<int>& node_of) {
      note(digest, call, planning.size, planning.nodes, messages_of(call, planning, node_of));
    });
  });
}

TEST("selection: on large hosts, 64 KiB go through leaders only if cores are shared, or a sum names multilevel") {
  const auto path = [](Kind kind, Algo asked, Algo setting, bool is_crowded = false) {
    Planning planning{16, 2, Medium::messages, setting, {}};
    planning.largest_node = 8;
    planning.order.is_crowded = is_crowded;
    Call call = calls_of({kind, {}, 0, 0}, 16'384, 0, 16)[0];
    call.algo = asked;
    return plan_of(call, planning).path;
  };
  CHECK(path(Kind::allreduce, multilevel, automatic) == Path::leaders);
  CHECK(path(Kind::allreduce, automatic, multilevel) == Path::leaders);
  CHECK(path(Kind::allreduce, automatic, automatic) == Path::algorithm);
  CHECK(path(Kind::allgather, multilevel, automatic) == Path::algorithm);
  CHECK(path(Kind::allreduce, automatic, automatic, true) == Path::leaders);
}

TEST("selection: the name of a choice is accepted, and sends the same messages") {
  for (const Collective& collective : kCollectives)
    for_recorded_calls(collective, [](Call call, const Planning& planning, const std::vector<int>& node_of) {
      Call named = call;
      named.algo = plan_of(call, planning).algo();
      const std::string text = text_of(named, planning.size, planning.nodes);
      CHECK(!call.compression.codec || call.algo == automatic || named.algo == call.algo, text);
      CHECK(algo::accepts(selection_input_of(named, planning)) && plan_of(named, planning).algo() == named.algo, text);
      // A name also applies to the short allreduce of shared scales.
      if (call.algo != automatic || (call.compression.codec && !call.compression.codec->properties().encodes_alone))
        return;
      CHECK(messages_of(named, planning, node_of) == messages_of(call, planning, node_of), text);
    });
}

TEST("selection: the name in an event gives the same event and the same bits") {
  for (const threads::Shape& shape : kShapes) {
    const auto comms = threads::make(shape);
    threads::run(shape.ranks, [&](int rank) {
      Communicator& comm = *comms[size_t(rank)];
      for (const Collective& collective : kCollectives)
        for (const size_t count : {600, 80'000})
          for (Call call : calls_of(collective, count, rank, shape.ranks)) {
            if (call.algo != automatic) continue;
            const uint64_t bits = bits_of(comm, call);
            call.algo = last_algorithm(comm);
            const std::string text = text_of(call, shape.ranks, int(shape.nodes.size()));
            CHECK(call.algo != automatic && bits_of(comm, call) == bits && last_algorithm(comm) == call.algo, text);
          }
    });
  }
}

TEST("selection: leaders of many hosts encode a short sum as hosts of one rank do") {
  constexpr int kHosts = 17;
  const auto sum_on = [](int each) {
    const auto comms = threads::make({kHosts * each, std::vector<int>(kHosts, each)});
    std::vector<float> result;
    threads::run(kHosts * each, [&](int rank) {
      std::vector<float> x(3000);
      if (rank % each == 0)
        for (size_t i = 0; i < x.size(); ++i) x[i] = float((i + 1) * size_t(rank / each + 7919) % 1009) - 504;
      Call call;
      call.kind = Kind::allreduce;
      call.in = call.out = {reinterpret_cast<std::byte*>(x.data()), x.size(), DType::f32};
      call.compression = {codec::Tiled::int2(64), nullptr, 3, false};
      comms[size_t(rank)]->run(call);
      if (rank == 0) result = x;
    });
    return result;
  };
  CHECK(sum_on(2) == sum_on(1));
}

TEST("selection: an event names the fallback that ran") {
  const auto comms = threads::make({17, {9, 8}});
  threads::run(17, [&](int rank) {
    const auto ran = [&](Kind kind, size_t count) {
      Call call = calls_of(kCollectives[size_t(kind) - 1], count, rank, 17)[0];
      call.uneven = true, call.algo = kind == Kind::alltoall ? dissemination : hierarchical;
      bits_of(*comms[size_t(rank)], call);
      return last_algorithm(*comms[size_t(rank)]);
    };
    CHECK(ran(Kind::allgather, 600) == circulant && ran(Kind::reduce_scatter, 600) == circulant);
    CHECK(ran(Kind::alltoall, 17 * 4096) == dissemination && ran(Kind::alltoall, 17 * 4097) == pairwise);
  });
}

TEST("selection: a tuned table can name every default, and return to it") {
  const algo::Table table({{Kind::alltoall, Medium::messages, 20, 100, pairwise},
                           {Kind::alltoall, Medium::messages, 20, 1000, automatic},
                           {Kind::alltoall, Medium::messages, 20, 2 << 20, dissemination}});
  const auto choice = [&](size_t bytes) {
    return algo::choose({Kind::alltoall, DType::f32, bytes, 20, 20, Medium::messages}, table).algo;
  };
  CHECK(choice(999) == pairwise && choice(1000) == dissemination);
  CHECK(choice(1 << 20) == pairwise && choice(2 << 20) == dissemination);
}

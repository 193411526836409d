// Above 16 ranks: right results, from O(log P) messages to O(log P) partners, and a bounded number more with a
// quantizer. `PYCOLL_TEST_FULL=1 test_many_ranks error` prints the errors of codecs up to 1024 ranks.
#include <bit>

#include "codec/tiles.h"
#include "compressed.h"
#include "counted.h"
#include "jobs.h"
#include "late_codecs.h"

namespace {

using namespace compressed;
using counted::Group;
using counted::Sent;
using jobs::Job;

size_t log_of(int ranks) {
  return size_t(std::bit_width(unsigned(ranks - 1)));
}

// `rounds`: messages for each power of two. `strays`: partners whose distance is none, either way around.
// `direct`: further partners at any distance, who get one message each.
void check_sent(Group& group, size_t rounds, size_t strays, const std::string& what, size_t direct = 0) {
  const int size = group.size();
  const std::vector<Sent> sent = group.take();
  for (int rank = 0; rank < size; ++rank) {
    const Sent& own = sent[size_t(rank)];
    CHECK(own.messages <= rounds * (log_of(size) + 1) + direct, what, ": rank ", rank, " of ", size, " sent ",
          own.messages);
    const auto found = size_t(std::ranges::count_if(own.partners, [&](int peer) {
      return !std::has_single_bit(unsigned((peer - rank + size) % size)) &&
             !std::has_single_bit(unsigned((rank - peer + size) % size));
    }));
    CHECK(found <= strays + direct, what, ": rank ", rank, " of ", size, " has ", found,
          " partners at other distances");
  }
}

void run_job(Group& group, const Job& job, bool on_device = false) {
  const jobs::Oracle oracle(group.size(), jobs::elements(group.size(), job), job.dtype, job.op);
  threads::run(group.size(), [&](int rank) {
    std::optional<DeviceStream> stream;
    if (on_device) stream.emplace(Device{0});
    jobs::run_job(*group.comms[size_t(rank)], job, oracle, stream ? &*stream : nullptr);
  });
}

std::vector<Job> short_jobs() {
  std::vector<Job> all = {{Kind::barrier, Algo::automatic, DType::u8, ReduceOp::sum, 0, false, false}};
  for (const DType dtype : {DType::f32, DType::bf16})
    for (const size_t count : {0, 2, 1009, 20011})
      all.push_back({Kind::allreduce, Algo::automatic, dtype, ReduceOp::avg, count, false, count % 2 == 1});
  for (const Kind kind : {Kind::broadcast, Kind::reduce})
    all.push_back({kind, Algo::automatic, DType::f32, ReduceOp::sum, 20011, false, false});
  for (const Kind kind : {Kind::reduce_scatter, Kind::allgather, Kind::gather, Kind::scatter, Kind::alltoall})
    for (const bool uneven : {false, true})
      all.push_back({kind, Algo::automatic, uneven ? DType::bf16 : DType::f32, ReduceOp::sum, 301, uneven, false});
  return all;
}

TEST("many ranks: dense operations take few messages, to ranks a power of two away") {
  for (const int ranks : {37, 64}) {
    Group group(ranks);
    for (const Job& job : short_jobs()) {
      run_job(group, job);
      // The trees of a broadcast leave out its root, so that their edges around it are one longer.
      // Sums in 16 bits send a range that goes around the array's end as two messages.
      const bool is_split = reduces(job.kind) && is_half(job.dtype) && jobs::elements(ranks, job) >= 8192;
      check_sent(group, is_split || (job.kind == Kind::alltoall && job.uneven) ? 5 : 3,
                 job.kind == Kind::broadcast || job.kind == Kind::reduce ? 2 : 0, job.name());
    }
  }
}

TEST("many ranks: a barrier and a short sum take one message a round") {
  for (const size_t rounds : {4, 6}) {
    Group group(1 << rounds);
    for (const Kind kind : {Kind::barrier, Kind::allreduce}) {
      run_job(group, {kind, Algo::automatic, DType::f64, ReduceOp::sum, 2, false, false});
      for (const Sent& sent : group.take()) CHECK(sent.messages == rounds, name_of(kind), ": ", sent.messages);
    }
  }
}

TEST("many ranks: long chunks are gathered and scattered in pieces") {
  Group group(29);
  for (const Kind kind : {Kind::gather, Kind::scatter}) {
    run_job(group, {kind, Algo::automatic, DType::c128, ReduceOp::sum, 52001, true, false});
    check_sent(group, 3, 0, std::string(name_of(kind)));
  }
}

TEST("many ranks: the choice goes by the bytes of a chunk") {
  const auto choice = [](Kind kind, size_t bytes, int ranks, double round_trip = 0) {
    algo::SelectionInput input{kind, DType::bf16, bytes, ranks, ranks, algo::Medium::messages, false, round_trip};
    input.link.round_trip = round_trip;
    CHECK((algo::choose(input).algo == Algo::multilevel) == reduces(kind));
    input.rounds_once = true;
    return algo::choose(input).algo;
  };
  for (const Kind kind : {Kind::allreduce, Kind::reduce_scatter, Kind::allgather}) {
    CHECK(choice(kind, 16 << 20, 1024) == Algo::circulant && choice(kind, 64 << 20, 32) == Algo::ring, name_of(kind));
    CHECK(choice(kind, 32 << 20, 32, 0.05) == Algo::circulant, name_of(kind));
  }
  CHECK(choice(Kind::alltoall, 1 << 20, 1024) == Algo::dissemination);
  CHECK(choice(Kind::alltoall, 1 << 20, 32) == Algo::pairwise);
}

TEST("many ranks: on two levels a node sends each byte abroad once for each half of an allreduce") {
  for (const auto& [ranks, each] : {std::pair{64, 8}, {51, 3}, {36, 18}, {23, 5}}) {
    Group group(ranks, each);
    for (const Job& job : short_jobs()) {
      if (rooted(job.kind) || job.kind == Kind::alltoall) continue;
      run_job(group, job);
      const size_t array = 4 * jobs::elements(ranks, job), halves = job.kind == Kind::allreduce ? 2 : 1;
      const std::vector<Sent> sent = group.take();
      size_t abroad = 0;
      for (int rank = 0; rank < each; ++rank) abroad += sent[size_t(rank)].bytes_abroad;
      for (const Sent& own : sent)
        CHECK(own.messages_abroad <= 3 * (log_of(ranks) + 1), job.name(), ": ", own.messages_abroad);
      if (ranks % each == 0 && array > 64 << 10 && !job.uneven)
        CHECK(abroad <= halves * array, job.name(), ", nodes of ", each, ": ", abroad, " bytes left one");
    }
  }
}

TEST("many ranks: halves are rounded once if they are short, or on request") {
  constexpr int kRanks = 33;
  Group group(kRanks);
  for (const size_t count : {5, 20011}) {
    // Any sum of some of these that has the first is rounded in bf16; that of all is 288.
    std::vector<uint16_t> out(count);
    for (const auto& comm : group.comms)
      comm->set_order({.site_of = std::vector<int>(kRanks), .rounds_once = count > 5});
    threads::run(kRanks, [&](int rank) {
      std::vector<uint16_t> x(count, rank ? 0x3f80 : 0x4380);  // 1 and 256
      Call call;
      call.kind = Kind::allreduce;
      call.in = call.out = {reinterpret_cast<std::byte*>(x.data()), count, DType::bf16};
      group.comms[size_t(rank)]->run(call);
      if (rank == 7) out = x;
    });
    CHECK(out == std::vector<uint16_t>(count, 0x4390), count);
  }
}

// What every rank is told when it has called make(rank).
template <class Raised>
std::string sentence_of(Group& group, const std::function<void(Call&, int)>& make) {
  std::vector<std::string> sentences(size_t(group.size()));
  threads::run(group.size(), [&](int rank) {
    Floats in(20000, 1), out(20000, -1);
    Call call;
    call.kind = Kind::allreduce;
    call.in = {reinterpret_cast<std::byte*>(in.data()), 4, DType::f32};
    call.out = {reinterpret_cast<std::byte*>(out.data()), 4, DType::f32};
    make(call, rank);
    try {
      group.comms[size_t(rank)]->run(call);
    } catch (const Raised& error) {
      sentences[size_t(rank)] = error.what();
    }
    CHECK(out[0] == -1, "a result was written");
  });
  for (const std::string& sentence : sentences) CHECK(sentence == sentences[0], sentence, " and ", sentences[0]);
  return sentences[0];
}

TEST("many ranks: all are told who called what, and go on") {
  Group group(37);
  const auto expect = [&](const std::string& wanted, const std::function<void(Call&, int)>& make) {
    const std::string sentence = sentence_of<MismatchError>(group, make);
    CHECK(sentence.ends_with(wanted), sentence);
    check_sent(group, 7, 0, wanted);
    run_job(group, {Kind::allreduce, Algo::automatic, DType::f32, ReduceOp::sum, 100, false, false});
    group.take();
  };
  for (const int odd : {2, 20, 35})  // one that is folded into, one that is not, one that folds
    for (const size_t count : {1000, 20000})
      expect(concat("rank ", odd, " called allreduce f32[", count, "] sum; ranks ",
                    odd == 2 ? "0, 1" : concat("0-", odd - 1), odd == 35 ? ", 36" : concat(", ", odd + 1, "-36"),
                    " called allreduce f32[4] sum"),
             [&](Call& call, int rank) { call.in.count = call.out.count = rank == odd ? count : 4; });
  expect(
      "rank 14 called allreduce f32[15] sum; rank 36 called allreduce f32[37] sum; 21 more ranks called something else",
      [](Call& call, int rank) { call.in.count = call.out.count = size_t(rank + 1); });
  expect("alltoall: rank 5 sends 1 elements to rank 30, which wants 2", [](Call& call, int rank) {
    std::vector<size_t> sent(37, 1), wanted(37, 1);
    if (rank == 30 || rank == 11) wanted[rank == 30 ? 5 : 9] = 2;
    call.kind = Kind::alltoall;
    call.in.count = 37;
    call.out.count = total_of(layout_of(wanted));
    set_counts(call, rank, 37, sent, wanted);
  });
}

// A quantizer's payloads go straight to all ranks, or beyond 64 to a part of them.
size_t direct_partners(const Codec& codec, int hosts) {
  if (codec.properties().is_sparse || codec.properties().summed_width) return 0;
  return hosts <= 64 ? size_t(hosts - 1) : codec.most_bytes(1 << 16) < (1 << 14) ? 63 : 31;
}

std::vector<Named> codecs_of_many() {
  std::vector<Named> all = all_codecs();
  all.push_back({"few of a tile", codec::Tiled::top_k({0.01}, 1024, 2)});
  all.push_back({"topk of nearly all", topk(0.9, ValueFormat::int8)});
  return all;
}

TEST("many ranks: with every codec an allreduce takes few messages, ends alike, and loses nothing") {
  constexpr size_t kCount = 9001;
  for (const auto& [ranks, each] : {std::pair{21, 1}, {64, 1}, {36, 2}, {75, 1}}) {
    Group group(ranks, each);
    const std::vector<double> sum = exact_sum(ranks, kCount);
    std::vector<Floats> inputs;
    for (int rank = 0; rank < ranks; ++rank) inputs.push_back(input(rank, kCount));
    std::vector<double> twice = sum;
    for (double& x : twice) x *= 2;
    for (const Named& named : codecs_of_many()) {
      const std::string what = concat(named.name, " on ", ranks, " ranks");
      Wanted wanted{named.codec, kCount, 1, true, ranks == 64 ? ReduceOp::sum : ReduceOp::avg};
      wanted.input = [&](int rank) { return inputs[size_t(rank)]; };
      const int divisor = wanted.op == ReduceOp::avg ? ranks : 1;
      const Result first = run_on(group.comms, wanted);
      check_sent(group, 7, 0, what, direct_partners(*named.codec, ranks / each));
      check_agreement(first, what);
      check_conserved(first, sum, divisor, rounding(ranks), what);
      if (ranks != 21 && ranks != 75) continue;
      // A second step begins with residuals. Random numbers go on with each step, so that one cannot be run again.
      if (named.codec->id() == codec::CodecId::randomk) continue;
      wanted.steps = 2;
      Result second = run_on(group.comms, wanted);
      group.take();
      for (size_t i = 0; i < kCount; ++i) second.out[0][i] += first.out[0][i];
      check_conserved(second, twice, divisor, 2 * rounding(ranks), what);
    }
  }
}

TEST("many ranks: over a long way one shot is passed on") {
  Group group(24, 1, 0.05);
  const Result result = run_on(group.comms, {blocks(ValueFormat::int8), 500});
  check_sent(group, 2, 0, "one shot");
  check_agreement(result, "one shot");
  check_conserved(result, exact_sum(24, 500), 1, rounding(24), "one shot");
}

// Root mean square of the error, over that of the sum.
double error_of(const Floats& out, const std::vector<double>& sum) {
  double wrong = 0, all = 0;
  for (size_t i = 0; i < sum.size(); ++i) wrong += std::pow(double(out[i]) - sum[i], 2), all += sum[i] * sum[i];
  return std::sqrt(wrong / all);
}

// A value is encoded twice on any number of ranks. A tenth more is left for chance.
TEST("many ranks: the error of a codec does not grow with them") {
  const std::vector<Named> codecs = {{"bf16", blocks(ValueFormat::bf16)},
                                     {"int8", blocks(ValueFormat::int8)},
                                     {"e4m3", blocks(ValueFormat::e4m3, 128)},
                                     {"int4", blocks(ValueFormat::int4, 128)},
                                     {"elias", std::make_shared<codec::Elias>(2)},
                                     {"int2", codec::Tiled::int2(128)},
                                     {"sign", blocks(ValueFormat::bit)}};
  const size_t count = jobs::kFull ? 1 << 16 : 1 << 14;
  std::vector<double> of_few;
  for (const int ranks : jobs::kFull ? std::vector{16, 17, 64, 256, 1024} : std::vector{16, 32, 96}) {
    Group group(ranks);
    std::vector<Floats> inputs;
    for (int rank = 0; rank < ranks; ++rank) inputs.push_back(input(rank, count));
    Wanted wanted{nullptr, count, 1, false};
    wanted.input = [&](int rank) { return inputs[size_t(rank)]; };
    const std::vector<double> sum = exact_sum(ranks, count, wanted.input);
    for (size_t c = 0; c < (jobs::kFull ? codecs.size() : 5); ++c) {
      wanted.codec = codecs[c].codec;
      const double error = error_of(run_on(group.comms, wanted).out[0], sum);
      if (ranks == 16) of_few.push_back(error);
      const size_t bytes = std::ranges::max(group.take(), {}, &Sent::bytes).bytes;
      if (jobs::kFull)
        std::printf("        %4d ranks, %s: error %.3g, %.2f payloads sent\n", ranks, codecs[c].name, error,
                    double(bytes) / double(codecs[c].codec->most_bytes(count)));
      if (c < 5) CHECK(error <= 1.1 * of_few[c], codecs[c].name, " on ", ranks, " ranks: ", error);
    }
  }
}

TEST("many ranks: beyond 64, a rank at two bits sends to the few from which it receives, and few more bytes") {
  for (const int ranks : {100, 128}) {
    Group group(ranks);
    const auto codec = std::make_shared<codec::Elias>(2);
    const size_t count = size_t(ranks) * 2048;
    Wanted wanted{codec, count, 1, false};
    const Floats x = input(0, count);
    wanted.input = [&](int) { return x; };
    run_on(group.comms, wanted);
    const std::vector<Sent> sent = group.take();
    size_t connections = 0;
    for (int peer = 1; peer < ranks; ++peer)
      connections += std::ranges::count(sent[0].partners, peer) || std::ranges::count(sent[size_t(peer)].partners, 0);
    CHECK(connections <= (ranks == 100 ? 36 : 24), connections, " connections of ", ranks, " ranks");
    CHECK(double(sent[0].bytes) < 2.6 * double(codec->most_bytes(count)), sent[0].bytes);
  }
}

TEST("many ranks: f16 carries an average whose sums it cannot hold") {
  Group group(24);
  Wanted wanted{blocks(ValueFormat::f16), 30000, 1, true, ReduceOp::avg};
  wanted.input = [](int) { return Floats(30000, 60000); };
  CHECK(run_on(group.comms, wanted).out[5] == Floats(30000, 60000));
}

TEST("many ranks: top-k keeps the k largest sums, and ties go to the lower index") {
  constexpr size_t kCount = 20000, kKept = 1000;
  Group group(20);
  Wanted wanted{topk(0.05), kCount};
  wanted.input = [](int rank) {  // each has a twentieth of the array; all sums are 1, but for the last 300
    Floats x(kCount, 0);
    for (size_t i = size_t(rank); i < kCount; i += 20) x[i] = i < kCount - 300 ? 1 : -2;
    return x;
  };
  const Result result = run_on(group.comms, wanted);
  Floats largest(kCount, 0);
  std::fill_n(largest.begin(), kKept - 300, 1.0f);
  std::fill_n(largest.rbegin(), 300, -2.0f);
  CHECK(result.out[3] == largest && result.reports[3].kept == kKept, result.reports[3].kept);
}

TEST("many ranks: a NaN is seen by all, and stays in no residual") {
  Group group(19);
  for (const Named& named : codecs_of_many()) {
    if (named.codec->id() == codec::CodecId::randomk) continue;  // which need not choose it
    Wanted wanted{named.codec, 3000};
    wanted.input = [](int rank) {
      Floats x = input(rank, 3000);
      if (rank == 4) x[613] = std::numeric_limits<float>::quiet_NaN();
      return x;
    };
    const Result result = run_on(group.comms, wanted);
    check_agreement(result, named.name);
    CHECK(!std::isfinite(result.out[0][613]), named.name);
    for (const Floats& residual : result.residual)
      CHECK(std::ranges::all_of(residual, [](float x) { return std::isfinite(x); }), named.name);
  }
}

// A reduce-scatter of uneven chunks, and an allgather of its results. Residuals are of both together.
Result scatter_and_gather(Group& group, const std::shared_ptr<Codec>& codec, const std::vector<size_t>& counts,
                          Algo algo) {
  const Layout layout = layout_of(counts);
  const size_t count = total_of(layout), ranks = counts.size();
  Result result{std::vector(ranks, Floats(count, -1)), std::vector(ranks, Floats(count, 0)), {}, {}};
  threads::run(group.size(), [&](int rank) {
    const auto buffer = [](Floats& x) { return Buffer{reinterpret_cast<std::byte*>(x.data()), x.size(), DType::f32}; };
    const Range own = layout[size_t(rank)];
    Floats x = input(rank, count), lost(own.count, 0);
    Floats& residual = result.residual[size_t(rank)];
    for (const Kind kind : {Kind::reduce_scatter, Kind::allgather}) {
      const bool gathers = kind == Kind::allgather;
      codec::Feedback feedback;
      feedback.residual = buffer(gathers ? lost : residual);
      Call call;
      call.kind = kind;
      call.algo = algo;
      call.in = gathers ? buffer(x)[own] : buffer(x);
      call.out = gathers ? buffer(result.out[size_t(rank)]) : buffer(x)[own];
      call.compression = {codec, &feedback, 3};
      set_counts(call, rank, group.size(), counts, {});
      group.comms[size_t(rank)]->run(call);
    }
    for (size_t i = 0; i < own.count; ++i) residual[own.begin + i] += lost[i];
  });
  return result;
}

TEST("many ranks: reduce_scatter and allgather with every codec") {
  for (const auto& [ranks, each] : {std::pair{37, 1}, {36, 2}, {70, 1}}) {
    Group group(ranks, each);
    std::vector<size_t> counts;
    for (int rank = 0; rank < ranks; ++rank) counts.push_back(rank % 5 == 3 ? 0 : size_t(90 + rank));
    const std::vector<double> sum = exact_sum(ranks, total_of(layout_of(counts)));
    for (const Named& named : all_codecs()) {
      if (dynamic_cast<const codec::SharedScale*>(named.codec.get())) continue;
      const Result result = scatter_and_gather(group, named.codec, counts, Algo::automatic);
      check_sent(group, 4, 0, named.name, direct_partners(*named.codec, ranks / each));
      check_agreement(result, named.name);
      check_conserved(result, sum, 1, rounding(ranks), named.name);
      if (each > 1 || (named.codec->id() != codec::CodecId::topk && named.codec->id() != codec::CodecId::tiles))
        continue;
      CHECK(same_bits(result.out[0], scatter_and_gather(group, named.codec, counts, Algo::pairwise).out[0]),
            named.name);
      CHECK(group.take()[0].partners.size() == size_t(ranks - 1), "pairwise was asked for");
    }
  }
}

TEST("many ranks: arrays of a device get the bits of the host's") {
  late::LateDevice device(1);
  const late::LateCodecs late(device);
  Group few(18), many(66);
  for (const Job& job : short_jobs()) run_job(few, job, true);
  for (const Named& named : codecs_of_many()) {
    Group& group = named.name == std::string("int4") ? many : few;  // which has partial sums
    if (named.codec->id() == codec::CodecId::randomk) continue;     // whose steps differ
    Wanted wanted{named.codec, 5003, 2, true, ReduceOp::avg};
    const Result host = run_on(group.comms, wanted);
    wanted.device = wanted.residual_device = Device{0};
    const Result there = run_on(group.comms, wanted);
    for (size_t rank = 0; rank < host.out.size(); ++rank)
      CHECK(same_bits(there.out[rank], host.out[rank]) && same_bits(there.residual[rank], host.residual[rank]),
            named.name, ": rank ", rank);
  }
}

}  // namespace

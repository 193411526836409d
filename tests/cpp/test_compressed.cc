// Compressed allreduce on threads: ranks agree to the bit, errors stay within what the format allows, nothing is lost.
#include <cmath>
#include <limits>

#include "compressed.h"
#include "core/codec_threads.h"

namespace {

using namespace compressed;

double rms_error(const Floats& got, const std::vector<double>& wanted) {
  double sum = 0;
  for (size_t i = 0; i < got.size(); ++i) sum += (double(got[i]) - wanted[i]) * (double(got[i]) - wanted[i]);
  return std::sqrt(sum / double(got.size()));
}

std::vector<int> rank_counts() {
  return kQuick ? std::vector{1, 2, 3, 5} : std::vector{1, 2, 3, 4, 5, 7, 8, 16, 17};
}

}  // namespace

TEST("every codec, any number of ranks and count: the same bits on all ranks, and nothing is lost") {
  for (const int ranks : rank_counts())
    for (const bool shared : {true, false}) {
      const Comms comms = threads::make(shared ? Shape{ranks, {}} : messages(ranks));
      for (const size_t count : {size_t(0), size_t(1), size_t(ranks + 1), size_t(1000), size_t(70001)}) {
        if (count > 1000 && (shared || (kQuick && ranks > 3))) continue;
        const std::vector<double> sum = exact_sum(ranks, count);
        for (const Named& named : all_codecs()) {
          const std::string what = concat(named.name, ", ", ranks, " ranks, ", count, shared ? ", shared" : "");
          const Result result = run_on(comms, {named.codec, count, 1, true, ReduceOp::avg});
          check_agreement(result, what);
          check_conserved(result, sum, ranks, rounding(ranks), what);
        }
      }
    }
}

TEST("an identity codec is a plain sum in rank order") {
  const Result result = run(messages(3), {blocks(ValueFormat::f32), 5000, 1, false});
  const Floats inputs[] = {input(0, 5000), input(1, 5000), input(2, 5000)};
  for (size_t i = 0; i < 5000; ++i) {
    float sum = 0;  // the owner starts from 0 and adds in rank order
    for (const Floats& x : inputs) sum += x[i];
    CHECK(result.out[1][i] == sum);
  }
}

TEST("a named algorithm carries every codec: the same bits on all ranks, and nothing is lost") {
  for (const Shape& shape : {messages(1), messages(2), messages(3), messages(7), Shape{4, {}}, Shape{5, {2, 2, 1}}}) {
    const Comms comms = threads::make(shape);
    for (const size_t count : {size_t(0), size_t(5), size_t(shape.ranks == 3 || !kQuick ? 70001 : 17001)}) {
      const std::vector<double> sum = exact_sum(shape.ranks, count);
      for (const Named& named : all_codecs())
        for (const Algo algo : {Algo::ring, Algo::tree, Algo::circulant}) {
          if (algo == Algo::tree && named.codec->properties().allreduce == codec::Allreduce::tiles) continue;
          const std::string what = concat(named.name, " by ", name_of(algo), ", ", shape.ranks, " ranks, ", count);
          const Result result = run_on(comms, {named.codec, count, 1, true, ReduceOp::avg, false, algo});
          check_agreement(result, what);
          check_conserved(result, sum, shape.ranks, rounding(shape.ranks), what);
        }
    }
  }
}

TEST("the error of two shots stays flat as ranks grow, that of a quantized ring grows") {
  // In units of the sum's own spread, sqrt(P). Two shots: P - 1 errors of a spread of 1 add up like the numbers do,
  // and one of the sum. A ring: P errors of growing partial sums.
  const size_t count = 1 << 14;
  const auto codec = blocks(ValueFormat::int8);
  const auto relative = [&](int ranks, Algo algo) {
    const Result result = run(messages(ranks), {codec, count, 1, false, ReduceOp::sum, false, algo});
    return rms_error(result.out[0], exact_sum(ranks, count)) / std::sqrt(double(ranks));
  };
  const int many = kQuick ? 8 : 16;
  const double two = relative(2, Algo::automatic), flat = relative(many, Algo::automatic);
  const double ring_two = relative(2, Algo::ring), ring = relative(many, Algo::ring);
  CHECK(flat < 1.3 * two, "two shots: ", two, " with 2 ranks, ", flat, " with ", many);
  CHECK(ring > 1.6 * ring_two, "ring: ", ring_two, " with 2 ranks, ", ring, " with ", many);
}

TEST("sums of shared scales are the same bits under every algorithm and arrangement of ranks") {
  const size_t count = 3001;
  const auto codec = std::make_shared<codec::SharedScale>(16, 128);
  const Floats first = run(messages(6), {codec, count}).out[0];
  for (const Algo algo : {Algo::ring, Algo::tree, Algo::doubling, Algo::halving, Algo::circulant, Algo::pairwise}) {
    Wanted wanted{codec, count};
    wanted.algo = algo;
    CHECK(same_bits(run(messages(6), wanted).out[3], first));
  }
  CHECK(same_bits(run({6, {}}, {codec, count}).out[2], first));
  // The other way round: rank r has what rank 5 - r had.
  Wanted turned{codec, count};
  turned.input = [&](int rank) { return input(5 - rank, count); };
  CHECK(same_bits(run(messages(6), turned).out[0], first));
}

TEST("what is too small for a shared scale stays in the residual") {
  Wanted wanted{std::make_shared<codec::SharedScale>(16, 128), 300};
  wanted.input = [](int) { return Floats(300, 1e-44f); };
  const Result result = run(messages(3), wanted);
  for (int rank = 0; rank < 3; ++rank) {
    CHECK(same_bits(result.out[size_t(rank)], Floats(300, 0.0f)));
    CHECK(same_bits(result.residual[size_t(rank)], Floats(300, 1e-44f)));
  }
}

TEST("a NaN or an infinity anywhere is seen by every rank") {
  for (const Named& named : all_codecs())
    for (const Algo algo : {Algo::automatic, Algo::ring, Algo::tree})
      for (const float bad : {std::numeric_limits<float>::quiet_NaN(), std::numeric_limits<float>::infinity()}) {
        if (algo == Algo::tree && named.codec->properties().allreduce == codec::Allreduce::tiles) continue;
        Wanted wanted{named.codec, 900};
        wanted.algo = algo;
        wanted.input = [&](int rank) {
          Floats x = input(rank, 900);
          if (rank == 1) x[613] = bad;
          return x;
        };
        const Result result = run(messages(3), wanted);
        for (int rank = 0; rank < 3; ++rank) {
          bool seen = false;
          for (const float number : result.out[size_t(rank)]) seen |= !std::isfinite(number);
          CHECK(seen, named.name, ": rank ", rank, " did not see ", bad);
          for (const float number : result.residual[size_t(rank)])
            CHECK(std::isfinite(number), named.name, ": the residual of rank ", rank, " is not finite");
        }
      }
}

TEST("a sparse allreduce moves at most 6k entries a rank, wherever they lie") {
  const size_t count = kQuick ? 60000 : 200000;
  const double ratio = 0.01;
  const size_t k = size_t(ratio * double(count));
  const auto clustered = [&](int rank) {
    Floats x = input(rank, count, 0.01f);
    const Floats hot = input(rank + 100, count);
    for (size_t i = count / 2; i < count / 2 + 2 * k; ++i) x[i] = 10 * hot[i];
    return x;
  };
  for (const int ranks : kQuick ? std::vector{2, 5} : std::vector{2, 4, 8, 16})
    for (const bool cluster : {false, true}) {
      Wanted wanted{topk(ratio), count};
      if (cluster) wanted.input = clustered;
      const Result result = run(messages(ranks), wanted);
      for (int rank = 0; rank < ranks; ++rank) {
        const codec::Report& report = result.reports[size_t(rank)];
        // At 6 bytes an entry, and headers and block counts.
        const size_t overhead =
            size_t(ranks) * 2 * (32 + 16 + 4 * (count / 65536 + 1)) + (4096 + 3 * 256 * size_t(ranks)) * 4 * 10;
        CHECK(report.wire_bytes <= 3 * k * 6 + overhead, ranks, " ranks", cluster ? ", clustered" : "", ": rank ", rank,
              " sent ", report.wire_bytes, " bytes, wanted at most ", 3 * k * 6 + overhead);
        CHECK(report.kept <= k + size_t(ranks));
      }
    }
}

TEST("sparse chunks that are cheaper dense travel dense, and the result is the same") {
  const size_t count = 4000;
  const Result dense = run(messages(3), {topk(1), count}), plain = run(messages(3), {blocks(ValueFormat::f32), count});
  CHECK(dense.reports[0].dense_payloads > 0);
  CHECK(run(messages(3), {topk(0.01), count}).reports[0].dense_payloads == 0);
  CHECK(rms_error(dense.out[0], exact_sum(3, count)) < 1e-6);
  CHECK(rms_error(plain.out[0], exact_sum(3, count)) < 1e-6);
}

TEST("error feedback sends in time what one step leaves out") {
  // The same numbers again and again: the sum of all results nears steps x the sum, and without feedback it does not.
  const size_t count = 2000;
  const auto total = [&](bool feedback, int steps) {
    Floats sum(count, 0);
    const auto comms = threads::make(messages(2));
    std::vector<Floats> residual(2, Floats(count, 0));
    threads::run(2, [&](int rank) {
      const Floats x = input(rank, count);
      Floats out(count);
      codec::Feedback kept;
      if (feedback) kept.residual = {reinterpret_cast<std::byte*>(residual[size_t(rank)].data()), count, DType::f32};
      for (int step = 0; step < steps; ++step) {
        Call call;
        call.kind = Kind::allreduce;
        call.in = {reinterpret_cast<const std::byte*>(x.data()), count, DType::f32};
        call.out = {reinterpret_cast<std::byte*>(out.data()), count, DType::f32};
        call.compression = {topk(0.02), &kept, {}, false};
        set_counts(call, rank, 2, {}, {});
        comms[size_t(rank)]->run(call);
        if (rank == 0)
          for (size_t i = 0; i < count; ++i) sum[i] += out[i];
      }
      comms[size_t(rank)]->close();
    });
    for (float& number : sum) number /= float(steps);
    return rms_error(sum, exact_sum(2, count));
  };
  const double with = total(true, 200), without = total(false, 200);
  CHECK(with < 0.3, "with feedback the mean result is off by ", with);
  CHECK(without > 1, "without feedback the mean result is off by ", without, " only");
}

TEST("nodes of several ranks: dense inside, encoded between, or encoded inside them too") {
  const size_t count = 9000;
  const Shape shape{5, {2, 3}};
  for (const Named& named : all_codecs())
    for (const bool intra_node : {false, true}) {
      Wanted wanted{named.codec, count, 1, true, ReduceOp::avg};
      wanted.intra_node = intra_node;
      const Result result = run(shape, wanted);
      const std::string what = concat(named.name, intra_node ? " inside nodes too" : " between nodes");
      check_agreement(result, what);
      check_conserved(result, exact_sum(5, count), 5, 14 * 30.0 * 6e-8, what);
    }
}

TEST("ranks with different codecs all raise one sentence that names them") {
  const auto comms = threads::make(messages(2));
  std::vector<std::string> said(2);
  threads::run(2, [&](int rank) {
    Floats x(100, 1);
    Call call;
    call.kind = Kind::allreduce;
    call.out = {reinterpret_cast<std::byte*>(x.data()), x.size(), DType::f32};
    call.in = call.out;
    call.compression.codec = rank == 0 ? blocks(ValueFormat::int8) : topk(0.1);
    set_counts(call, rank, 2, {}, {});
    try {
      comms[size_t(rank)]->run(call);
    } catch (const MismatchError& error) {
      said[size_t(rank)] = error.what();
    }
    comms[size_t(rank)]->close();
  });
  CHECK(said[0] == said[1]);
  CHECK(said[0].find("int8") != std::string::npos && said[0].find("topk ratio 0.1") != std::string::npos, said[0]);
}

TEST("ranks that share the codec's threads get the bits of one thread") {
  const Comms comms = threads::make(messages(2));
  const Floats inputs[] = {input(0, 1'100'001), input(1, 1'100'001)};
  const std::shared_ptr<Codec> codecs[] = {blocks(ValueFormat::int4), topk(0.01), std::make_shared<codec::Elias>(2),
                                           codec::Tiled::top_k({0.03}, 256, 8)};
  for (const auto& codec : codecs) {
    const Wanted wanted{.codec = codec, .count = inputs[0].size(), .input = [&](int rank) { return inputs[rank]; }};
    set_codec_threads(3);
    const Result shared = run_on(comms, wanted);
    set_codec_threads(1);
    const Result alone = run_on(comms, wanted);
    for (const size_t rank : {0, 1})
      CHECK(same_bits(shared.out[rank], alone.out[rank]) && same_bits(shared.residual[rank], alone.residual[rank]),
            codec->describe());
  }
}

// Allreduces with a codec on threads, for the tests of these: all codecs, what ranks put in, and what came of it.
#pragma once
#include <cmath>
#include <cstring>
#include <optional>
#include <random>

#include "check.h"
#include "codec/blocks.h"
#include "codec/elias.h"
#include "codec/randomk.h"
#include "codec/shared_scale.h"
#include "codec/tiles.h"
#include "codec/topk.h"
#include "comm/counts.h"
#include "core/device_stream.h"
#include "threads.h"

namespace compressed {

using namespace pycoll;
using codec::Codec;
using codec::ValueFormat;
using threads::Shape;
using Floats = std::vector<float>;

inline std::shared_ptr<Codec> blocks(ValueFormat format, uint32_t block = 256) {
  return codec::make({format, block});
}
inline std::shared_ptr<Codec> topk(double ratio, ValueFormat format = ValueFormat::f32) {
  return std::make_shared<codec::TopK>(codec::Sparsity{ratio, 0}, true, format);
}

// What a rank contributes: normal numbers, different for each rank.
inline Floats input(int rank, size_t count, float spread = 1) {
  std::mt19937 random(unsigned(rank) * 1000 + unsigned(count));
  std::normal_distribution<float> normal(0, spread);
  Floats x(count);
  for (float& number : x) number = normal(random);
  return x;
}

struct Result {
  std::vector<Floats> out, residual;
  std::vector<codec::Report> reports;
  std::vector<uint64_t> wire_bytes;
};

struct Wanted {
  std::shared_ptr<Codec> codec;
  size_t count;
  int steps = 1;
  bool feedback = true;
  ReduceOp op = ReduceOp::sum;
  bool intra_node = false;
  Algo algo = Algo::automatic;
  std::function<Floats(int)> input = {};
  Device device = {}, residual_device = {};  // that the arrays and the residual are said to be on
  Kind kind = Kind::allreduce;               // or allgather
};

using Comms = std::vector<std::shared_ptr<Communicator>>;

inline Result run_on(const Comms& comms, const Wanted& wanted) {
  const size_t ranks = comms.size();
  Result result{std::vector<Floats>(ranks), std::vector<Floats>(ranks), std::vector<codec::Report>(ranks),
                std::vector<uint64_t>(ranks)};
  threads::run(int(ranks), [&](int rank) {
    const size_t r = size_t(rank);
    const Floats x = wanted.input ? wanted.input(rank) : input(rank, wanted.count);
    std::optional<DeviceStream> stream;  // the caller's
    if (!wanted.device.is_host()) stream.emplace(wanted.device);
    result.out[r].assign(wanted.count * (wanted.kind == Kind::allgather ? ranks : 1), -1);
    if (wanted.feedback) result.residual[r].assign(wanted.count, 0);
    codec::Feedback feedback;
    if (wanted.feedback)
      feedback.residual = {reinterpret_cast<std::byte*>(result.residual[r].data()), wanted.count, DType::f32,
                           wanted.residual_device};
    for (int step = 0; step < wanted.steps; ++step) {
      Call call;
      call.kind = wanted.kind;
      call.op = wanted.op;
      call.algo = wanted.algo;
      call.in = {reinterpret_cast<const std::byte*>(x.data()), wanted.count, DType::f32, wanted.device};
      call.out = {reinterpret_cast<std::byte*>(result.out[r].data()), result.out[r].size(), DType::f32, wanted.device};
      call.compression = {wanted.codec, &feedback, {}, wanted.intra_node};
      set_counts(call, rank, int(ranks), {}, {});
      if (stream) {
        call.device = wanted.device;
        call.ordering = std::make_shared<Ordering>();
        call.ordering->streams = {stream->handle()};
      }
      comms[r]->run(call);
    }
    if (stream) stream->synchronize(Deadline::after(60), "test");
    result.reports[r] = feedback.report;
    result.wire_bytes[r] = comms[r]->stats().wire_bytes;
  });
  return result;
}
inline Result run(const Shape& shape, const Wanted& wanted) {
  return run_on(threads::make(shape), wanted);
}

inline Shape messages(int ranks) {
  return {ranks, std::vector<int>(size_t(ranks), 1)};
}

inline bool same_bits(const Floats& a, const Floats& b) {
  return a.size() == b.size() && (a.empty() || std::memcmp(a.data(), b.data(), a.size() * sizeof(float)) == 0);
}

struct Named {
  const char* name;
  std::shared_ptr<Codec> codec;
};
inline std::vector<Named> all_codecs() {
  return {{"f32", blocks(ValueFormat::f32)},
          {"bf16", blocks(ValueFormat::bf16)},
          {"f16", blocks(ValueFormat::f16)},
          {"int8", blocks(ValueFormat::int8)},
          {"int4", blocks(ValueFormat::int4, 128)},
          {"e4m3", blocks(ValueFormat::e4m3, 128)},
          {"e5m2", blocks(ValueFormat::e5m2, 128)},
          {"sign", blocks(ValueFormat::bit)},
          {"topk", topk(0.05)},
          {"topk bf16", topk(0.05, ValueFormat::bf16)},
          {"topk near", std::make_shared<codec::TopK>(codec::Sparsity{0.05, 0}, false, ValueFormat::f32)},
          {"int2", codec::Tiled::int2(128)},
          {"elias", std::make_shared<codec::Elias>(2)},
          {"tiles", codec::Tiled::top_k({0.3}, 256, 8)},
          {"randomk", std::make_shared<codec::RandomK>(codec::Sparsity{0.05, 0}, 7)},
          {"shared 8", std::make_shared<codec::SharedScale>(8, 256)},
          {"shared 16", std::make_shared<codec::SharedScale>(16, 256)}};
}

inline std::vector<double> exact_sum(int ranks, size_t count, const std::function<Floats(int)>& of = {}) {
  std::vector<double> sum(count, 0);
  for (int rank = 0; rank < ranks; ++rank) {
    const Floats x = of ? of(rank) : input(rank, count);
    for (size_t i = 0; i < count; ++i) sum[i] += double(x[i]);
  }
  return sum;
}

inline void check_agreement(const Result& result, const std::string& what) {
  for (size_t rank = 1; rank < result.out.size(); ++rank)
    CHECK(same_bits(result.out[rank], result.out[0]), what, ": rank ", rank, " differs from rank 0");
}

// What a sum of so many inputs may lose by rounding: each of at most 2P + 4 roundings, of partial sums of magnitude at
// most 6P.
inline double rounding(int ranks) {
  return (2 * ranks + 4) * 6.0 * ranks * 6e-8;
}

// Sum over ranks of what went in, less what is still in residuals, is what came out.
inline void check_conserved(const Result& result, const std::vector<double>& sum, int divisor, double bound,
                            const std::string& what) {
  double worst = 0;
  for (size_t i = 0; i < sum.size(); ++i) {
    double kept = 0;
    for (const Floats& residual : result.residual) kept += double(residual[i]);
    worst = std::max(worst, std::abs(double(result.out[0][i]) * divisor + kept - sum[i]));
  }
  CHECK(worst <= bound, what, ": ", worst, " was lost, at most ", bound, " may be by rounding");
}

}  // namespace compressed

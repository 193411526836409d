// The collectives on threads, over all that joins ranks: jobs.h has what is run. Where rounding matters, a test below
// derives its bound.
#include <random>

#include "jobs.h"

namespace {

using namespace pycoll;
using jobs::run_all;
using threads::Shape;

std::vector<int> sizes() {
  if (kQuick) return {1, 2, 3, 5};
  std::vector<int> all;
  for (int p = 1; p <= 17; ++p) all.push_back(p);
  return all;
}

TEST("collectives over shared memory") {
  for (const int ranks : sizes()) run_all({ranks, {}});
}

TEST("collectives over messages, one node") {
  for (const int ranks : sizes()) run_all({ranks, {ranks}});
}

TEST("collectives over messages, several nodes") {
  if (kQuick) return run_all({5, {3, 2}});
  for (const std::vector<int>& nodes : {std::vector<int>{1, 1}, {2, 2}, {4, 1, 2}, {3, 3, 3}, {1, 5, 2, 4}}) {
    int ranks = 0;
    for (const int n : nodes) ranks += n;
    run_all({ranks, nodes});
  }
}

// What any transport has to be is enough: no shared memory, nobody who knows more of the ranks' lives than they tell.
TEST("collectives over queues between threads") {
  for (const int ranks : {1, 2, 3, 5}) run_all({.ranks = ranks, .queues = true});
}

// Random f32: any order of P - 1 additions is within (P - 1) u sum|x| of the exact sum, u = 2^-24 (Higham, Accuracy and
// Stability of Numerical Algorithms, 4.2, first order), and all ranks have the same bits.
TEST("float sums are within their bound, and the same bits on every rank") {
  for (const Shape& shape : {Shape{4, {}}, Shape{7, {}}, Shape{6, {4, 2}}}) {
    const auto medium = shape.medium();
    const auto comms = threads::make(shape);
    const size_t count = 20011;
    std::vector<std::vector<float>> inputs(size_t(shape.ranks), std::vector<float>(count));
    std::mt19937 random(7);
    std::normal_distribution<float> normal;
    for (auto& x : inputs)
      for (float& v : x) v = normal(random);
    for (const Algo algo : threads::algorithms_for(Kind::allreduce, medium)) {
      auto x = inputs;
      threads::run(shape.ranks, [&](int rank) {
        Call call;
        call.kind = Kind::allreduce;
        call.algo = algo;
        call.out = {reinterpret_cast<std::byte*>(x[size_t(rank)].data()), count, DType::f32};
        call.in = call.out;
        comms[size_t(rank)]->run(call);
      });
      for (size_t i = 0; i < count; ++i) {
        double sum = 0, magnitude = 0;
        for (const auto& in : inputs) sum += double(in[i]), magnitude += std::abs(double(in[i]));
        const double bound = double(shape.ranks - 1) * std::ldexp(1.0, -24) * magnitude * (1 + 1e-6);
        CHECK(std::abs(double(x[0][i]) - sum) <= bound, name_of(algo), " element ", i, " off by ",
              double(x[0][i]) - sum, ", bound ", bound);
      }
      for (const auto& other : x)
        CHECK(std::memcmp(other.data(), x[0].data(), count * 4) == 0, name_of(algo), ": ranks differ");
    }
  }
}

}  // namespace

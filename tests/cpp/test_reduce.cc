// Every operator, element type and instruction set of the reduce kernels against the oracle, bit for bit.
#include <array>
#include <cmath>
#include <cstring>
#include <random>
#include <vector>

#include "check.h"
#include "kernels/reduce.h"
#include "kernels/simd.h"
#include "levels.h"
#include "placed.h"
#include "reduce_oracle.h"

using namespace reduce_oracle;
using namespace placed;

namespace {

Memory expected(ReduceOp op, DType t, const std::vector<Memory>& srcs, int divisor) {
  Memory out(srcs[0].size());
  with_type(t, [&](auto type) {
    using Type = decltype(type);
    for (size_t at = 0; at < out.size(); at += size_of(t)) {
      auto value = Type::get(srcs[0].data() + at);
      for (size_t s = 1; s < srcs.size(); ++s) value = reduce_oracle::oracle(op, value, Type::get(srcs[s].data() + at));
      Type::put(out.data() + at, divisor == 1 ? value : divided(value, divisor));
    }
  });
  return out;
}

constexpr size_t kCounts[] = {0, 1, 2, 3, 4, 5, 7, 8, 9, 15, 16, 17, 31, 32, 33, 63, 64, 65, 127, 129, 1003};

}  // namespace

TEST("reduce_into: counts, alignments, aliases") {
  const auto levels = available();
  each_op_and_type([&](ReduceOp op, DType t) {
    for (const size_t count : kCounts) {
      const Memory a = random_of(t, count, 1), b = random_of(t, count, 2);
      const Memory want = expected(op, t, {a, b}, 1), doubled = expected(op, t, {a, a}, 1);
      for (const auto level : levels) {
        kernels::select_simd(level);
        for (const size_t offset : {0, 1, 12}) {
          const Placed x(a, offset), y(b, offset ? 64 - offset : 0), z(a, offset), fresh(b, 2 * offset);
          const auto agrees = [&](const Placed& dst, const Memory& wanted, const char* how) {
            CHECK(dst.guarded(), name_of(op), " ", name_of(t), "[", count, "] ", level, " ", how);
            CHECK(dst.holds(wanted), name_of(op), " ", name_of(t), "[", count, "] ", level, " ", how, " offset ",
                  offset, ": ", difference(dst.data(), wanted, t));
          };
          const auto run = [&](const Placed& dst, const Placed& l, const Placed& r) {
            kernels::reduce_into({dst.data(), count, t}, {l.data(), count, t}, {r.data(), count, t}, op);
          };
          run(fresh, x, y);
          agrees(fresh, want, "apart");
          run(z, z, y);
          agrees(z, want, "dst == a");
          const Placed last(b, offset);
          run(last, x, last);
          agrees(last, want, "dst == b");
          const Placed all(a, offset);
          run(all, all, all);
          agrees(all, doubled, "dst == a == b");
          CHECK(x.holds(a) && y.holds(b));
        }
      }
    }
  });
}

TEST("reduce_into: many elements") {
  const auto levels = available();
  const size_t count = kQuick ? 50021 : 1000003;
  each_op_and_type([&](ReduceOp op, DType t) {
    if (op == ReduceOp::avg || op == ReduceOp::premul_sum) return;  // sums, as the test above has shown
    const Memory a = random_of(t, count, 3), b = random_of(t, count, 4), want = expected(op, t, {a, b}, 1);
    for (const auto level : levels) {
      kernels::select_simd(level);
      const Placed dst(a, 4), x(b, 8);
      kernels::add_into({dst.data(), count, t}, {x.data(), count, t}, op);
      CHECK(dst.holds(want), name_of(op), " ", name_of(t), " ", level, ": ", difference(dst.data(), want, t));
    }
  });
}

TEST("reduce_all: 1 to 9 sources, divisors, aliases") {
  const auto levels = available();
  each_op_and_type([&](ReduceOp op, DType t) {
    for (const size_t count : {size_t(0), size_t(1), size_t(37), size_t(5003)}) {
      for (int sources = 1; sources <= 9; ++sources) {
        std::vector<Memory> data;
        for (int s = 0; s < sources; ++s) data.push_back(random_of(t, count, 10 + s));
        for (const int divisor : {1, sources, 300}) {
          if (divisor != 1 && op != ReduceOp::avg) continue;
          const Memory want = expected(op, t, data, divisor);
          for (const auto level : levels) {
            kernels::select_simd(level);
            // dst is none of the sources, the first, the last.
            for (const int alias : {-1, 0, sources - 1}) {
              std::vector<Placed> placed;
              for (int s = 0; s < sources; ++s) placed.emplace_back(data[s], s);
              std::vector<const std::byte*> srcs;
              for (const Placed& p : placed) srcs.push_back(p.data());
              const Placed fresh(Memory(want.size()), 4);
              const Placed& dst = alias < 0 ? fresh : placed[alias];
              kernels::reduce_all({dst.data(), count, t}, srcs, op, divisor);
              CHECK(dst.guarded(), name_of(op), " ", name_of(t), " ", level);
              CHECK(dst.holds(want), name_of(op), " ", name_of(t), "[", count, "] ", level, " sources ", sources,
                    " divisor ", divisor, " alias ", alias, ": ", difference(dst.data(), want, t));
            }
          }
        }
      }
    }
  });
}

TEST("reduce_pair: two places, in place or elsewhere") {
  const auto levels = available();
  each_op_and_type([&](ReduceOp op, DType t) {
    for (const size_t count : {size_t(0), size_t(1), size_t(37), size_t(5003)}) {
      const Memory a = random_of(t, count, 5), b = random_of(t, count, 6);
      for (const int divisor : {1, 2}) {
        if (divisor != 1 && op != ReduceOp::avg) continue;
        const Memory want = expected(op, t, {a, b}, divisor);
        for (const auto level : levels) {
          kernels::select_simd(level);
          for (const bool in_place : {false, true}) {
            const Placed x(a, 0), y(b, 4), fresh(Memory(want.size()), 8), other(Memory(want.size()), 12);
            const Placed &dst = in_place ? x : fresh, &also = in_place ? y : other;
            kernels::reduce_pair({dst.data(), count, t}, also.data(), x.data(), y.data(), op, divisor);
            CHECK(dst.guarded() && also.guarded(), name_of(op), " ", name_of(t), " ", level);
            CHECK(dst.holds(want) && also.holds(want), name_of(op), " ", name_of(t), "[", count, "] ", level,
                  " divisor ", divisor, ": ", difference(dst.data(), want, t), ", ", difference(also.data(), want, t));
          }
        }
      }
    }
  });
}

TEST("divide and scale") {
  const auto levels = available();
  for (int i = 0; i < kDTypes; ++i) {
    const DType t = DType(i);
    for (const size_t count : {size_t(0), size_t(1), size_t(33), size_t(2503)}) {
      const Memory a = random_of(t, count, 5);
      for (const auto level : levels) {
        kernels::select_simd(level);
        for (const int divisor : {2, 3, 1000}) {
          if (t == DType::boolean) continue;
          const Placed x(a, 1);
          kernels::divide({x.data(), count, t}, divisor);
          const Memory want = expected(ReduceOp::sum, t, {a}, divisor);
          CHECK(x.guarded() && x.holds(want), name_of(t), " ", level, ": ", difference(x.data(), want, t));
        }
        for (const double factor : {0.1, -3.0, 1e-40, double(INFINITY)}) {
          if (!is_floating(t)) continue;
          const Placed x(a, 2), y(a, 3);
          kernels::scale_into({x.data(), count, t}, {y.data(), count, t}, factor);
          Memory want(a.size());
          with_type(t, [&](auto type) {
            for (size_t at = 0; at < a.size(); at += size_of(t)) {
              decltype(type)::put(want.data() + at, scaled(decltype(type)::get(a.data() + at), factor));
            }
          });
          CHECK(x.guarded() && x.holds(want), name_of(t), " ", level, " factor ", factor, ": ",
                difference(x.data(), want, t));
        }
      }
    }
  }
}

TEST("halves: every one widened, every neighbourhood narrowed") {
  for (const auto level : available()) {
    kernels::select_simd(level);
    for (const DType t : {DType::f16, DType::bf16}) {
      std::vector<uint16_t> halves(65536 + 7);  // the last ones by the path for the rest
      for (size_t i = 0; i < halves.size(); ++i) halves[i] = uint16_t(i);
      std::vector<float> wide(halves.size());
      kernels::widen_into(wide.data(), {reinterpret_cast<const std::byte*>(halves.data()), halves.size(), t});
      std::vector<float> near;  // the half, the middle to the next one, and their neighbours
      for (size_t i = 0; i < halves.size(); ++i) {
        const float want = t == DType::f16 ? F16::widen(halves[i]) : BF16::widen(halves[i]);
        const float same = canonical(want);
        CHECK(std::memcmp(&wide[i], &same, 4) == 0, name_of(t), " ", level, " ", halves[i], " got ", wide[i]);
        const uint16_t next = uint16_t(halves[i] + 1);
        const float after = t == DType::f16 ? F16::widen(next) : BF16::widen(next);
        for (const float f : {want, float((double(want) + double(after)) / 2)}) {
          near.insert(near.end(), {f, std::nextafter(f, INFINITY), std::nextafter(f, -INFINITY)});
        }
      }
      near.insert(near.end(),
                  {65519.0f, 65520.0f, 65536.0f, 1e30f, -1e30f, 3.4e38f, 1e-45f, -1e-45f, 0.0f, -0.0f, NAN, -NAN});
      std::vector<uint16_t> narrowed(near.size());
      kernels::narrow_into({reinterpret_cast<std::byte*>(narrowed.data()), near.size(), t}, near.data());
      for (size_t i = 0; i < near.size(); ++i) {
        const uint16_t want = t == DType::f16 ? F16::narrow(near[i]) : BF16::narrow(near[i]);
        CHECK(narrowed[i] == want, name_of(t), " ", level, " ", near[i], " got ", narrowed[i], ", wanted ", want);
      }
    }
  }
}

TEST("select_simd refuses what it cannot run") {
  const auto levels = available();
  CHECK(!levels.empty() && levels.front() == "scalar");
  kernels::select_simd(levels.back());
  CHECK(kernels::simd() == levels.back());
  bool refused = false;
  try {
    kernels::select_simd("sse9");
  } catch (const InvalidArgument&) {
    refused = true;
  }
  CHECK(refused);
}

TEST("PYCOLL_SIMD is a ceiling, also where it names what another kind of processor has") {
  const auto levels = available();
  const auto chosen = [](const char* ceiling) {
    setenv("PYCOLL_SIMD", ceiling, 1);
    kernels::find_simd();
    unsetenv("PYCOLL_SIMD");
    return kernels::simd();
  };
  CHECK(chosen("") == levels.back() && chosen("avx512") == levels.back() && chosen("scalar") == "scalar");
#if defined(__aarch64__)
  CHECK(levels.size() == 2 && chosen("") == "neon" && chosen("neon") == "neon" && chosen("avx2") == "neon");
#else
  CHECK(chosen("neon") == "scalar" && chosen("avx2") == (levels.size() > 1 ? "avx2" : "scalar"));
#endif
}

// The reduce kernels for CUDA with fibers in place of a device, beside those of the CPU, bit for bit.
#include <cstring>
#include <vector>

#include "check.h"
#include "kernels/device/reduce_cuda.h"
#include "kernels/reduce.h"
#include "placed.h"

using namespace pycoll;
using namespace placed;

namespace {

namespace cuda = kernels::cuda;

// Nothing; a part of a tile; whole tiles of every element type, and what is behind them.
constexpr size_t kCounts[] = {0, 1, 37, 9001};

// Where arrays begin: all at a multiple of 64 bytes, all one element further, each elsewhere.
enum class Layout { aligned, shifted, apart };
constexpr Layout kLayouts[] = {Layout::aligned, Layout::shifted, Layout::apart};

// Of the i-th array, in bytes. Complex numbers are aligned to their components only.
size_t offset(Layout layout, DType t, size_t i) {
  const size_t component = size_of(t) / (is_complex(t) ? 2 : 1);
  return layout == Layout::aligned ? 0 : layout == Layout::shifted ? component : component * (i % 3);
}

void check_agrees(const Placed& got, const Memory& want, DType t, const std::string& what) {
  CHECK(got.guarded(), what, ": wrote elsewhere");
  CHECK(got.holds(want), what, ": ", difference(got.data(), want, t));
}

// Of `sources` arrays, into one of them or elsewhere.
void check_reduction(ReduceOp op, DType t, size_t count, size_t sources, Layout layout) {
  std::vector<Memory> data;
  std::vector<const std::byte*> srcs;
  for (size_t s = 0; s < sources; ++s) data.push_back(random_of(t, count, unsigned(10 + s)));
  for (const Memory& memory : data) srcs.push_back(memory.data());
  Memory want(count * size_of(t));
  const int divisor = op == ReduceOp::avg ? int(sources) : 1;
  kernels::reduce_all({want.data(), count, t}, srcs, op, divisor);

  for (const size_t into : {size_t(0), sources - 1, sources}) {
    std::vector<Placed> placed;
    for (size_t s = 0; s < sources; ++s) placed.emplace_back(data[s], offset(layout, t, s));
    placed.emplace_back(Memory(want.size()), offset(layout, t, sources));
    for (size_t s = 0; s < sources; ++s) srcs[s] = placed[s].data();
    cuda::reduce_all({placed[into].data(), count, t}, srcs, op, divisor, nullptr);
    for (size_t i = 0; i <= sources; ++i) {
      if (i != into && i != sources) CHECK(placed[i].holds(data[i]), "a source was changed");
    }
    check_agrees(
        placed[into], want, t,
        concat(name_of(op), " ", name_of(t), "[", count, "] of ", sources, " into ", into, ", layout ", int(layout)));
  }
}

TEST("device: every operator and type, 1 to 9 sources") {
  each_op_and_type([](ReduceOp op, DType t) {
    for (const size_t count : kCounts) {
      for (const size_t sources : {1, 2, 3, 9}) {
        if (kQuick && sources != 3) continue;
        for (const Layout layout : kLayouts) check_reduction(op, t, count, sources, layout);
      }
    }
  });
}

TEST("device: reduce_into and add_into") {
  const DType t = DType::bf16;
  const Memory a = random_of(t, 9001, 1), b = random_of(t, 9001, 2);
  Memory want(a.size());
  kernels::reduce_into({want.data(), 9001, t}, {a.data(), 9001, t}, {b.data(), 9001, t}, ReduceOp::max);
  const Placed x(a, 0), y(b, 0), dst(b, 0);
  cuda::reduce_into({dst.data(), 9001, t}, {x.data(), 9001, t}, {y.data(), 9001, t}, ReduceOp::max, nullptr);
  check_agrees(dst, want, t, "reduce_into");
  cuda::add_into({x.data(), 9001, t}, {y.data(), 9001, t}, ReduceOp::max, nullptr);
  check_agrees(x, want, t, "add_into");
}

TEST("device: scale_into") {
  for (const DType t : {DType::f16, DType::bf16, DType::f32, DType::f64, DType::c64, DType::c128}) {
    for (const size_t count : kCounts) {
      const Memory src = random_of(t, count, 3);
      for (const double factor : {0.1, -3.0, 1e-40}) {
        Memory want(src.size());
        kernels::scale_into({want.data(), count, t}, {src.data(), count, t}, factor);
        for (const Layout layout : kLayouts) {
          const Placed x(src, offset(layout, t, 1)), dst(Memory(src.size()), offset(layout, t, 2));
          const auto what = concat("scale ", name_of(t), "[", count, "] by ", factor, ", layout ", int(layout));
          cuda::scale_into({dst.data(), count, t}, {x.data(), count, t}, factor, nullptr);
          check_agrees(dst, want, t, what);
          cuda::scale_into({x.data(), count, t}, {x.data(), count, t}, factor, nullptr);
          check_agrees(x, want, t, what + ", in place");
        }
      }
    }
  }
}

TEST("device: halves to f32 and back") {
  for (const DType t : {DType::f16, DType::bf16}) {
    for (const size_t count : {size_t(0), size_t(1), size_t(37), size_t(65536 + 7)}) {
      Memory halves = random_of(t, count, 4), wide = random_of(DType::f32, count, 5);
      for (size_t i = 0; i < count && count > 65536; ++i) {  // every one there is
        const auto half = uint16_t(i);
        std::memcpy(halves.data() + 2 * i, &half, 2);
      }
      Memory widened(4 * count), narrowed(2 * count);
      kernels::widen_into(reinterpret_cast<float*>(widened.data()), {halves.data(), count, t});
      kernels::narrow_into({narrowed.data(), count, t}, reinterpret_cast<const float*>(wide.data()));
      for (const Layout layout : kLayouts) {
        const Placed half(halves, offset(layout, t, 1)), full(wide, offset(layout, DType::f32, 2));
        const Placed to_full(Memory(4 * count), offset(layout, DType::f32, 1));
        const Placed to_half(Memory(2 * count), offset(layout, t, 2));
        const auto what = concat(name_of(t), "[", count, "], layout ", int(layout));
        cuda::widen_into(reinterpret_cast<float*>(to_full.data()), {half.data(), count, t}, nullptr);
        check_agrees(to_full, widened, DType::f32, "widen " + what);
        cuda::narrow_into({to_half.data(), count, t}, reinterpret_cast<const float*>(full.data()), nullptr);
        check_agrees(to_half, narrowed, t, "narrow " + what);
      }
    }
  }
}

template <class Call>
void refuses(const char* why, Call call) {
  try {
    call();
  } catch (const InvalidArgument& error) {
    CHECK(std::strstr(error.what(), why), error.what());
    return;
  }
  CHECK(false, "no refusal: ", why);
}

TEST("device: what the reduce kernels refuse") {
  alignas(16) std::byte memory[64] = {};
  const Buffer x{memory, 4, DType::f32};
  const std::vector<const std::byte*> many(cuda::kMostSources + 1, memory);
  refuses("not aligned to 4 bytes", [&] { cuda::reduce_all(x, std::array{memory + 2}, ReduceOp::sum, 1, nullptr); });
  refuses("got 0 sources", [&] { cuda::reduce_all(x, {}, ReduceOp::sum, 1, nullptr); });
  refuses("got 257 sources", [&] { cuda::reduce_all(x, many, ReduceOp::sum, 1, nullptr); });
  refuses("got divisor 0", [&] { cuda::reduce_all(x, std::array{memory}, ReduceOp::sum, 0, nullptr); });
  refuses("and is not defined for f32", [&] { cuda::add_into(x, x, ReduceOp::band, nullptr); });
  refuses("differ in count or dtype", [&] { cuda::scale_into(x, {memory, 3, DType::f32}, 2, nullptr); });
  refuses("not defined for i32",
          [&] { cuda::scale_into({memory, 4, DType::i32}, {memory, 4, DType::i32}, 2, nullptr); });
  refuses("got f32, wanted f16 or bf16", [&] { cuda::narrow_into(x, nullptr, nullptr); });
}

}  // namespace

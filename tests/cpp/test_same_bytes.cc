// Ranks on different kinds of processor must compute the same bytes. The other tests compare with oracles that run on
// the same processor, and would share its signs of NaN, its conversions and its compiler's fused multiply-adds. So the
// digests here were recorded on x86-64, and every instruction set must give them. Inputs are made from integers alone.
#include <bit>
#include <random>
#include <span>

#include "check.h"
#include "codec/blocks.h"
#include "codec/elias.h"
#include "codec/randomk.h"
#include "codec/tiles.h"
#include "codec/topk.h"
#include "kernels/reduce.h"
#include "kernels/shared_scale.h"
#include "levels.h"
#include "placed.h"

using namespace placed;
using namespace pycoll::codec;

namespace {

using Floats = std::vector<float>;

constexpr size_t kCount = 4096 + 45;  // whole blocks and vectors, and a rest of each

// FNV-1a, which shares nothing with the checksum under test.
struct Digest {
  uint64_t value = 0xcbf29ce484222325;
  template <class T>
  void add(const std::vector<T>& array) {
    for (const std::byte byte : std::as_bytes(std::span(array))) value = (value ^ uint8_t(byte)) * 0x100000001b3;
  }
};

void gives(uint64_t recorded, const std::function<void(Digest&)>& compute) {
  for (const auto level : available()) {
    kernels::select_simd(level);
    Digest digest;
    compute(digest);
    CHECK(digest.value == recorded, level, " gives ", digest.value, ", x86-64 gave ", recorded);
  }
}

// Any signs and digits, with one of `exponents` biased exponents from `least` on.
Floats between(uint32_t least, uint32_t exponents, unsigned seed) {
  std::mt19937 random(seed);
  Floats x(kCount);
  for (float& v : x) {
    const uint32_t rest = random() & 0x807fffffu, exponent = least + random() % exponents;
    v = std::bit_cast<float>(rest | exponent << 23);
  }
  return x;
}

// Ordinary numbers, denormals, f16's denormals, numbers whose sums overflow, all that is finite, ties of rounding, and
// NaN and infinities of both signs among other special values.
std::vector<Floats> inputs(unsigned seed) {
  std::vector<Floats> all = {between(122, 8, seed),  between(0, 1, seed),   between(0, 9, seed),
                             between(100, 16, seed), between(253, 2, seed), between(0, 255, seed)};
  Floats ties(kCount), specials(kCount);
  for (size_t i = 0; i < kCount; ++i) ties[i] = i % 32 ? float(int(i * seed % 509) - 254) / 2 : 127;
  std::memcpy(specials.data(), random_of(DType::f32, kCount, seed).data(), 4 * kCount);
  all.insert(all.end(), {ties, specials});
  return all;
}

// Wires, residuals, and what is decoded and added.
void add_codec(Digest& digest, const Codec& codec) {
  static const std::vector<Floats> arrays = inputs(1), others = inputs(2);
  for (size_t i = 0; i < arrays.size(); ++i) {
    for (const bool feedback : {false, true}) {
      Floats residual = others[i], sum = others[i], decoded(kCount);
      Memory wire(codec.most_bytes(kCount));
      const EncodeContext moment{.step = 5, .stream = 3, .index = (uint64_t(1) << 34) - 1001};
      wire.resize(codec.encode(arrays[i], feedback ? residual.data() : nullptr, moment, wire));
      decode_into(decoded, wire, "here");
      decode_add(sum, wire, "here");
      digest.add(wire);
      for (const Floats* result : {&residual, &decoded, &sum}) digest.add(*result);
    }
  }
}

void add_blocks(Digest& digest, std::initializer_list<ValueFormat> formats, bool stochastic = false) {
  for (const ValueFormat format : formats)
    for (const uint32_t block : {32, 256}) add_codec(digest, *make({format, block, stochastic, stochastic ? 7u : 0u}));
}

template <class Code>
void add_shared_scale(Digest& digest, int largest) {
  constexpr uint32_t block = 64;
  for (Floats x : inputs(1)) {
    Floats scales((kCount + block - 1) / block), decoded(kCount);
    std::vector<Code> codes(kCount);
    kernels::absmax_into(scales.data(), x.data(), kCount, block);
    kernels::divide({reinterpret_cast<std::byte*>(scales.data()), scales.size(), DType::f32}, largest);
    kernels::snap(codes.data(), x.data(), kCount, block, scales.data(), largest);
    kernels::unsnap_into(decoded.data(), codes.data(), kCount, block, scales.data(), 3);
    digest.add(codes);
    for (const Floats* result : {&scales, &x, &decoded}) digest.add(*result);
  }
}

constexpr ValueFormat kSparseFormats[] = {ValueFormat::f32, ValueFormat::f16, ValueFormat::bf16, ValueFormat::int8,
                                          ValueFormat::int4};

}  // namespace

TEST("reductions of every operator and type") {
  gives(15888437786367439514u, [](Digest& digest) {
    each_op_and_type([&](ReduceOp op, DType t) {
      const Memory a = random_of(t, kCount, 1), b = random_of(t, kCount, 2), c = random_of(t, kCount, 3);
      const std::byte* const sources[] = {a.data(), b.data(), c.data()};
      Memory out(a.size()), also(a.size());
      for (const int count : {1, 2, 3}) {
        kernels::reduce_all({out.data(), kCount, t}, {sources, size_t(count)}, op, op == ReduceOp::avg ? count : 1);
        digest.add(out);
      }
      kernels::reduce_pair({out.data(), kCount, t}, also.data(), a.data(), b.data(), op, op == ReduceOp::avg ? 2 : 1);
      digest.add(also);
      if (op != ReduceOp::sum || !is_floating(t)) return;
      for (const double factor : {0.1, 0.0, 1e-40, -1e300}) {
        kernels::scale_into({out.data(), kCount, t}, {a.data(), kCount, t}, factor);
        digest.add(out);
      }
    });
  });
}

TEST("casts") {
  gives(9778970261633890421u, [](Digest& digest) {
    for (const ValueFormat format : {ValueFormat::f32, ValueFormat::f16, ValueFormat::bf16})
      add_codec(digest, *make({.format = format}));
  });
}

TEST("integers, rounded to nearest") {
  gives(941780415288890330u, [](Digest& digest) { add_blocks(digest, {ValueFormat::int8, ValueFormat::int4}); });
}

TEST("integers, rounded at random") {
  gives(2437081208315341630u, [](Digest& digest) { add_blocks(digest, {ValueFormat::int8, ValueFormat::int4}, true); });
}

TEST("8-bit floats") {
  gives(2834864008795606189u, [](Digest& digest) { add_blocks(digest, {ValueFormat::e4m3, ValueFormat::e5m2}); });
}

TEST("signs") {
  gives(16102617532877964467u, [](Digest& digest) { add_blocks(digest, {ValueFormat::bit}); });
}

TEST("top-k") {
  gives(10403845790084625869u, [](Digest& digest) {
    for (const ValueFormat format : kSparseFormats)
      for (const bool exact : {false, true}) add_codec(digest, TopK({0, 300}, exact, format));
  });
}

TEST("tiles and int2") {
  gives(15628303121342824167u, [](Digest& digest) {
    for (const uint32_t width : {2, 4, 8, 16, 32})
      for (const double ratio : {0.03, 0.3}) add_codec(digest, *Tiled::top_k({ratio}, 2048, width));
    for (const uint32_t block : {32, 256}) add_codec(digest, *Tiled::int2(block));
  });
}

TEST("elias") {
  gives(3145739695769628137u, [](Digest& digest) {
    for (const double bits : {0.5, 1.25, 2.0, 4.0}) add_codec(digest, Elias(bits));
  });
}

TEST("random k") {
  gives(2268162024767299446u, [](Digest& digest) {
    for (const ValueFormat format : kSparseFormats) add_codec(digest, RandomK({0, 300}, 7, format));
  });
}

TEST("shared scales") {
  gives(2613441460654254057u, [](Digest& digest) {
    add_shared_scale<int8_t>(digest, 42);
    add_shared_scale<int16_t>(digest, 10922);
  });
}

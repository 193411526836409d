// The lossless coder, and the policy that turns it on. Buffers have their exact sizes, so that `make asan` sees
// overruns.
#include <bit>
#include <cmath>

#include "fuzz.h"
#include "kernels/checksum.h"
#include "kernels/lossless.h"
#include "levels.h"
#include "transport/compressor.h"
#include "transport/tcp/data/link_rate.h"

using namespace pycoll;
using fuzz::Data, fuzz::Random;
namespace lossless = kernels::lossless;

namespace {

enum class Numbers { f32, bf16, f16, f64, autocast, autocast_sum, small_int, byte_range, kinds };

double nearly_normal(Random& random) {
  const uint64_t bits = random.bits();
  return (double(bits & 0x1fffff) + double(bits >> 21 & 0x1fffff) + double(bits >> 43)) / 1000003 - 3.1457;
}

// zeros: the percentage of elements that are zero, in runs of `run` elements.
Data numbers(Random& random, Numbers kind, size_t bytes, size_t zeros = 0, size_t run = 1) {
  const auto single = [&] { return std::bit_cast<uint32_t>(float(nearly_normal(random))); };
  const auto rounded = [&] { return std::bit_cast<float>(single() & 0xffff0000); };
  const uint64_t range = 1 + random.below(120), lowest = random.below(256);
  const auto next = [&]() -> std::pair<uint64_t, size_t> {
    switch (kind) {
      case Numbers::f32: return {single(), 4};
      case Numbers::bf16: return {single() >> 16, 2};
      case Numbers::f16: return {((single() >> 13) - (112 << 10)) % 0x8000 + random.below(2) * 0x8000, 2};
      case Numbers::f64: return {std::bit_cast<uint64_t>(nearly_normal(random)), 8};
      case Numbers::autocast: return {single() & 0xffff0000, 4};
      case Numbers::autocast_sum: return {std::bit_cast<uint32_t>(rounded() + rounded()), 4};
      case Numbers::small_int: return {random.below(50000), 8};
      default: return {lowest + random.below(range), 1};
    }
  };
  Data data(bytes);
  for (size_t at = 0, i = 0, is_zero = 0; at < bytes; ++i) {
    if (i % run == 0) is_zero = random.below(100) < zeros;
    const auto [bits, width] = next();
    if (!is_zero) std::memcpy(&data[at], &bits, std::min(width, bytes - at));
    at += width;
  }
  return data;
}

Data drawn(Random& random) {
  const size_t bytes = random.below(random.one_in(30) ? 3 * lossless::kBlock : 5000);
  const size_t zeros = random.one_in(2) ? 0 : random.below(101), run = random.one_in(2) ? 1 : 1 + random.below(400);
  Data data = numbers(random, Numbers(random.below(size_t(Numbers::kinds))), bytes, zeros, run);
  for (size_t i = random.one_in(3) ? random.below(bytes / 4) : 0; i > 0; --i)
    data[random.below(bytes)] = std::byte(random.bits());
  if (random.one_in(3)) random.mutate(data);
  return Data(data.begin(), data.end());
}

Data compressed(const Data& data) {
  Data room(lossless::bound(data.size()));
  return Data(room.begin(), room.begin() + ptrdiff_t(lossless::compress(data, room.data())));
}

Data padded(const Data& data, DType dtype) {
  Data room(lossless::bound(data.size()), std::byte{0x55});
  return Data(room.begin(), room.begin() + ptrdiff_t(lossless::compress_padded(data, dtype, room.data())));
}

// One block at most. Some elements are random bits, so that about half of the blocks fit.
Data drawn_floats(Random& random, DType dtype) {
  const size_t bytes = 1 + random.below(random.one_in(10) ? lossless::kBlock : 5000), width = size_of(dtype);
  Data data = numbers(random, dtype == DType::f32 ? Numbers::f32 : Numbers::bf16, bytes);
  for (size_t i = random.below(1 + bytes / width / 40); i > 0; --i)
    std::ranges::copy(random.bytes(width), &data[random.below(bytes / width) * width]);
  return data;
}

// The share of 4,000 chunks that the policy compresses, if the coder has this speed and saves this share.
double share_compressed(CompressionPolicy& policy, double link, double speed, double saving, bool overlapped = false) {
  double count = 0;
  for (int i = 0; i < 4000; ++i) {
    if (!policy.should_compress(lossless::kBlock, link, overlapped)) continue;
    policy.record_attempt(lossless::kBlock, size_t(saving * lossless::kBlock), lossless::kBlock / speed);
    ++count;
  }
  return count / 4000;
}

}  // namespace

TEST("drawn arrays come back the same, and every instruction set writes the same bytes") {
  const auto levels = available();
  fuzz::run([&](Random& random) {
    const Data data = drawn(random), coded = compressed(data);
    kernels::select_simd(levels[random.below(levels.size())]);
    Data back(data.size(), std::byte{0x55});
    CHECK(compressed(data) == coded);
    CHECK(coded.empty() || (coded.size() < data.size() && lossless::decompress(coded, back) && back == data));
    return !coded.empty();
  });
}

TEST("every type shrinks, at any offset, and noise is left alone") {
  Random random(1);
  using enum Numbers;
  const std::tuple<Numbers, size_t, size_t, double> cases[] = {
      {f32, 0, 1, 1.18},     {bf16, 0, 1, 1.45},        {f16, 0, 1, 1.12},    {f64, 0, 1, 1.08},
      {autocast, 0, 1, 2.9}, {autocast_sum, 0, 1, 2.1}, {small_int, 0, 1, 3}, {f32, 50, 1, 2.1},
      {bf16, 50, 1, 2.2},    {f32, 50, 384, 2},         {f32, 99, 1, 15},     {f32, 100, 1, 5000}};
  for (const auto& [kind, zeros, run, least] : cases)
    for (const size_t offset : {0, 3}) {
      Data data = numbers(random, kind, 8 * lossless::kBlock - offset, zeros, run);
      data.insert(data.begin(), offset, std::byte{});
      const double size = double(compressed(data).size()), ratio = double(data.size()) / size;
      const double wanted = !offset ? least : kind == small_int ? 2 : std::min(0.97 * least, 10.0);
      CHECK(size > 0 && ratio >= wanted, "kind ", int(kind), ", ", zeros, " % zeros, offset ", offset, ": ", ratio);
    }
  CHECK(compressed(random.bytes(lossless::kBlock)).empty() && compressed(random.bytes(200000)).empty());
}

TEST("a padded block comes back the same, and keeps its length whichever elements become zero") {
  const auto levels = available();
  fuzz::run([&](Random& random) {
    const DType dtype = random.one_in(2) ? DType::f32 : DType::bf16;
    Data data = drawn_floats(random, dtype);
    if (padded(data, dtype).empty()) return false;
    for (const size_t zeros : {0, 1, 30, 90, 100}) {
      const size_t run = size_of(dtype) * (random.one_in(2) ? 1 : 1 + random.below(200));
      for (size_t at = 0; at < data.size(); at += run)
        if (random.below(100) < zeros) std::fill_n(&data[at], std::min(run, data.size() - at), std::byte{});
      const Data coded = padded(data, dtype);
      kernels::select_simd(levels[random.below(levels.size())]);
      Data back(data.size(), std::byte{0x55});
      CHECK(coded.size() == lossless::padded_size(data.size(), dtype), zeros, " % zeros: ", coded.size());
      CHECK(lossless::decompress(coded, back) && back == data);
    }
    return true;
  });
}

TEST("padding takes gradients with NaNs, and stops for good at the first block that does not fit") {
  Random random(1);
  for (const auto& [kind, dtype, least] :
       {std::tuple(Numbers::f32, DType::f32, 1.12), {Numbers::bf16, DType::bf16, 1.28}}) {
    Compressor compressor;
    Data data = numbers(random, kind, lossless::kBlock);
    for (size_t at = 0; at < data.size(); at += 12) std::fill_n(&data[at], 4, std::byte{0xff});
    const ConstBytes coded = compressor.compress_padded(data, dtype);
    Data back(data.size());
    CHECK(lossless::decompress(coded, back) && back == data && double(data.size()) > least * double(coded.size()));
    CHECK(compressor.compress_padded(random.bytes(100), dtype).empty() && compressor.pads());
    CHECK(compressor.compress_padded(random.bytes(lossless::kBlock), dtype).empty() && !compressor.pads());
  }
}

TEST("a damaged block is refused, and with a forged checksum it stays inside its array") {
  const auto levels = available();
  fuzz::run([&](Random& random) {
    kernels::select_simd(levels[random.below(levels.size())]);
    const bool pads = random.one_in(3);
    const Data data = pads ? drawn_floats(random, DType::bf16) : drawn(random);
    const Data coded = pads ? padded(data, DType::bf16) : compressed(data);
    Data damaged = coded, out(random.one_in(8) ? random.below(2 * data.size()) : data.size());
    if (coded.empty() || random.one_in(2))
      random.mutate(damaged);
    else
      damaged[random.below(std::min<size_t>(coded.size(), 64))] = std::byte(random.below(random.one_in(2) ? 9 : 256));
    damaged.shrink_to_fit();
    CHECK(lossless::decompress(damaged, out) == (damaged == coded && out.size() == data.size()));
    if (damaged.size() < 4) return false;
    const uint32_t forged = kernels::checksum(std::span(damaged).subspan(4)) + uint32_t(out.size());
    std::memcpy(damaged.data(), &forged, 4);
    return lossless::decompress(damaged, out);
  });
}

TEST("a sender compresses only while that saves time") {
  constexpr double kGigabit = 120e6;
  CompressionPolicy policy;
  CHECK(share_compressed(policy, 10 * kGigabit, 2e9, 0.6) == 0, "a fast link");
  CHECK(share_compressed(policy, HUGE_VAL, 2e9, 0.6) == 0, "an unknown link");
  CHECK(share_compressed(policy, kGigabit, 2e9, 0.16) == 1);
  CHECK(share_compressed(policy, kGigabit, 0.2e9, 0.16) < 0.2, "a busy processor");
  CHECK(share_compressed(policy, kGigabit, 2e9, 0.16) > 0.9, "an idle one again");
  CHECK(share_compressed(policy, kGigabit, 1e9, 0) < 0.25, "no saving");
  CHECK(share_compressed(policy, kGigabit, 1e9, 0.16) > 0.9);
  CHECK(share_compressed(policy, kGigabit, 0.7e9, 0.16, true) < 0.2, "the program needs the core");
  policy.record_throughput(3e9);
  CHECK(share_compressed(policy, kGigabit, 2e9, 0.6) == 0, "many connections on a fast interface");
  CHECK(share_compressed(policy, kGigabit / 10, 2e9, 0.6) > 0.9, "a slow link beside fast ones");
}

TEST("a preemption during the first block does not stop compression") {
  CompressionPolicy policy;
  policy.record_attempt(lossless::kBlock, lossless::kBlock / 2, 0.05);
  CHECK(share_compressed(policy, 12e6, 2e9, 0.5) == 1);
  CompressionPolicy on_noise;
  CHECK(share_compressed(on_noise, 120e6, 1e9, 0) < 0.1, "the first blocks show that nothing is saved");
}

TEST("a link's rate ignores outliers and follows a change") {
  tcp::LinkRate rate;
  constexpr uint64_t sent = 1 << 20;
  rate.add(1e3, sent, 100, 0);
  rate.add(1e5, sent, sent, 0);
  CHECK(rate.get() == HUGE_VAL, "the first sample was of a header");
  tcp::LinkRate fast = rate;
  fast.add(3e8, sent, sent, 0);
  CHECK(fast.get() == HUGE_VAL, "slow start");
  rate.add(1e5, sent, sent, 0);
  CHECK(rate.get() == 1e5, "two low samples are enough");
  for (int i = 0; i < 40; ++i) rate.add(i % 4 ? 1e7 : 1e10, sent, sent, 0);
  CHECK(rate.get() == 1e7);
  for (int i = 0; i < 25; ++i) rate.add(1e9, sent, sent, 0);
  CHECK(rate.get() == 1e9);
}

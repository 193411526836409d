// The codec Elias: its records as docs/internals/wire.md describes them, on every instruction set, what decoders
// refuse, and its allreduce.
#include <bit>
#include <random>

#include "codec/elias.h"
#include "compressed.h"
#include "device.h"
#include "kernels/checksum.h"
#include "kernels/elias_rule.h"
#include "levels.h"

using namespace pycoll;
using codec::Elias, codec::WireHeader;
using compressed::Floats;
using device_test::Data, device_test::make, device_test::same;

namespace {

using Wire = std::vector<std::byte>;
constexpr size_t kBlock = 4096;
constexpr float kLargest = std::numeric_limits<float>::max();

Wire wire_of(const Elias& codec, const Floats& x, float* residual = nullptr) {
  Wire wire(codec.most_bytes(x.size()), std::byte{0xa5});
  CHECK(codec.encode(x, residual, {}, wire) == wire.size());
  return wire;
}

// Reads a record bit by bit.
struct PlainRecord {
  float unit;
  std::vector<int> signed_magnitudes;
  size_t used = 0;

  PlainRecord(const std::byte* record, size_t length) : signed_magnitudes(length) {
    const auto next = [&] { return ++used, int(record[(used - 1) / 8] >> (used - 1) % 8) & 1; };
    uint32_t first = 0;
    for (int i = 0; i < 31; ++i) first |= uint32_t(next()) << i;
    const bool is_grouped = next();
    unit = std::bit_cast<float>(first);
    if (!(unit > 0)) return;
    std::vector<size_t> places, listed;
    for (size_t i = 0; i < length; i += is_grouped ? 4 : 1)
      if (!is_grouped || next())
        for (size_t j = 0; j < (is_grouped ? 4u : 1u); ++j) places.push_back(i + j);
    for (const size_t place : places)
      if (next()) listed.push_back(place);
    std::vector<int> symbols(length);
    for (int level = 0; !listed.empty(); ++level) {
      for (const size_t place : listed) symbols.at(place) |= next() << level;
      for (const size_t place : std::exchange(listed, {}))
        next() ? listed.push_back(place) : void(symbols[place] |= 2 << level);
    }
    for (size_t i = 0; i < length; ++i) signed_magnitudes[i] = symbols[i] % 2 ? -(symbols[i] / 2) : symbols[i] / 2;
  }
};

// Checks the record of x, and appends what it stands for and what it loses.
void check_record(const std::byte* bytes, const kernels::EliasLayout& layout, const Floats& x, Floats& decoded,
                  Floats& lost) {
  const PlainRecord record(bytes, x.size());
  const size_t words = layout.words_for(uint32_t(x.size()));
  const float rounding = std::clamp(0.25f + float(layout.words) / 1024, 0.375f, 0.5f);
  const bool is_finite = std::ranges::all_of(x, [](float value) { return std::isfinite(value); });
  CHECK(record.used <= 32 * words && is_finite == !std::isnan(record.unit));
  int largest = 0;
  for (size_t i = 0; i < x.size(); ++i) {
    const int got = record.signed_magnitudes[i], magnitude = std::abs(got);
    const float size = std::abs(x[i]) * (0x1p-4f - float(i) * 0x1p-26f);
    if (record.unit > 0)
      CHECK(got == int(std::copysign(size * (1 / record.unit) + rounding, x[i])), "element ", i);
    else
      CHECK(!is_finite || size < 0x1p-110f);
    const float value = got ? std::copysign(std::min(float(16 * magnitude - 2) * record.unit, kLargest), x[i]) : 0;
    decoded.push_back(is_finite ? value : std::numeric_limits<float>::quiet_NaN());
    lost.push_back(is_finite ? x[i] - value : 0);
    largest = std::max(largest, magnitude);
  }
  // A few large elements near one threshold may not fit any more, at two bits each and four for a group.
  const bool is_full = record.used + words / 2 + 64 >= 32 * words;
  CHECK(!(record.unit > 0) || (largest > 0 && (is_full || largest == 1 << 14)), record.used, " bits of ", 32 * words);
}

void compare(const Elias& codec, const Floats& x, const Floats& residual) {
  const std::string what = concat(codec.describe(), ", ", x.size(), " elements, ");
  static const auto levels = available();
  Wire first;
  Floats decoded, wanted_lost, sum = make(Data::ties, x.size(), 5);
  const Floats before = sum;
  for (const auto level : levels) {
    kernels::select_simd(level);
    Floats lost = residual, into(x.size(), 9), added = before;
    const Wire wire = wire_of(codec, x, lost.empty() ? nullptr : lost.data());
    if (first.empty()) {
      first = wire;
      const kernels::EliasLayout layout = codec.layout(x.size());
      for (size_t block = 0; block < layout.blocks(); ++block) {
        Floats own(layout.length_of(block));
        for (size_t i = 0, at = block * kBlock; i < own.size(); ++i, ++at)
          own[i] = residual.empty() ? x[at] : x[at] + residual[at];
        check_record(&wire[sizeof(WireHeader) + 4 * block * layout.words], layout, own, decoded, wanted_lost);
      }
      for (size_t i = 0; i < sum.size(); ++i) sum[i] = std::isnan(decoded[i]) ? decoded[i] : sum[i] + decoded[i];
    }
    codec::decode_into(into, wire, "here");
    codec::decode_add(added, wire, "here");
    CHECK(wire == first && (lost.empty() || same(lost, wanted_lost)), what, level);
    CHECK(same(into, decoded) && same(added, sum), what, level);
  }
}

// Beside those of make(): ties, gaps and outliers, which mislead the search for a step, and what overflows.
std::vector<Floats> hard_inputs(size_t count) {
  std::vector<Floats> all;
  for (const Data data : device_test::kAllData) all.push_back(make(data, count, uint32_t(count)));
  const auto add = [&](auto change) {
    Floats x = make(Data::normal, count, 3);
    for (size_t i = 0; i < count; ++i) x[i] = change(x[i], i);
    all.push_back(x);
  };
  add([](float, size_t) { return 1.0f; });
  add([](float x, size_t i) { return i % 128 < 2 ? x * 1e3f : x; });
  add([](float x, size_t i) { return i / 50 % 9 ? 0 : x; });
  add([](float x, size_t) { return x * 0x1p-106f; });
  add([](float x, size_t) { return std::copysign(kLargest, x); });
  return all;
}

}  // namespace

TEST("elias: records are full, hold the rounded elements, and are the same on every instruction set") {
  for (const double bits : {0.5, 1.0, 1.7, 2.0, 4.0}) {
    for (const size_t count : {size_t(0), size_t(1), size_t(5), size_t(66), kBlock - 1, 2 * kBlock + 33}) {
      if (kQuick && bits != 2 && count > kBlock) continue;
      for (const Floats& x : hard_inputs(count)) {
        compare(Elias(bits), x, {});
        compare(Elias(bits), x, x);
      }
    }
  }
}

TEST("elias: blocks of zeros among others") {
  const auto [in, residual] = device_test::with_zero_blocks();
  compare(Elias(2), in, {});
  compare(Elias(1), in, residual);
}

TEST("elias: a payload has the wanted bits, and less error with more of them") {
  const Floats x = make(Data::normal, 16 * kBlock, 1);
  for (const auto& [bits, most_error] : {std::pair{1.0, 0.62}, {2.0, 0.18}, {3.0, 0.05}, {4.0, 0.025}}) {
    Floats lost(x.size());
    CHECK(double(wire_of(Elias(bits), x, lost.data()).size() - sizeof(WireHeader)) * 8 == bits * double(x.size()));
    double error = 0;
    for (const float value : lost) error += double(value * value) / double(x.size());
    CHECK(error < most_error, bits, " bits lose ", error);
  }
}

TEST("elias: records and headers that cannot be decoded are refused") {
  const Elias codec(4);
  const Floats x = make(Data::normal, kBlock + 10, 1);
  // The second record has three words, and its bitmap has 10 bits or 3 groups.
  const auto says = [&](const char* words, float unit, uint64_t code, void (*change)(WireHeader&) = nullptr) {
    Wire wire = wire_of(codec, x);
    WireHeader header = codec.header(x.size());
    std::memcpy(&wire[wire.size() - 12], &unit, 4);
    std::memcpy(&wire[wire.size() - 8], &code, 8);
    if (change) change(header);
    codec::seal(wire, header, kernels::checksum(codec::payload_of(header, wire)));
    Floats out(x.size(), 7);
    std::string got = "nothing";
    try {
      codec::decode_into(out, wire, "here");
    } catch (const TransportError& error) {
      CHECK(out == Floats(x.size(), 7), "something was written");
      got = error.what();
    }
    CHECK(got.find(words) != std::string::npos, got, ", wanted ", words);
  };
  for (const auto level : available()) {
    kernels::select_simd(level);
    says("nothing", -1, 0b0010'100);
    says("block 1 has a position behind its end", -1, 0b0100'100);
    for (const float unit : {INFINITY, 0x1p-127f, 0x1p127f, -0.0f, -NAN}) says("block 1 has a step that no", unit, 0);
    says("block 1 has a code that is longer than its record", 1, ~uint64_t(0));
    says("nothing", 1, 1 | ((uint64_t(1) << 28) - 1) << 10);
    says("block 1 has a magnitude of more than 15 bits", 1, 1 | ((uint64_t(1) << 30) - 1) << 10);
  }
  says("with format 2", 1, 0, [](WireHeader& header) { header.format = 2; });
  says("records of 63 words", 1, 0, [](WireHeader& header) { header.parameter = 63; });
  says("records of 513 words", 1, 0, [](WireHeader& header) { header.parameter = 513; });
  says("bytes, wanted", 1, 0, [](WireHeader& header) { header.parameter = 256; });
}

TEST("elias: two ranks encode once, in segments that do not change the result") {
  using namespace compressed;
  const auto codec = std::make_shared<Elias>(2);
  // The second one has more segments than are in flight.
  for (const size_t count : {size_t(70'000), size_t(130 * 65'536 + 5)}) {
    if (kQuick && count > 70'000) continue;
    const Floats inputs[] = {input(0, count), input(1, count)};
    Floats mean(count), lost[] = {Floats(count), Floats(count)};
    for (const int rank : {0, 1}) codec::decode_add(mean, wire_of(*codec, inputs[rank], lost[rank].data()), "here");
    for (float& sum : mean) sum /= 2;
    Wanted wanted{codec, count, 1, true, ReduceOp::avg, true};
    wanted.input = [&](int rank) { return inputs[rank]; };
    const Result result = run(messages(2), wanted);
    for (const size_t rank : {0, 1}) {
      CHECK(same_bits(result.out[rank], mean) && same_bits(result.residual[rank], lost[rank]), count);
      CHECK(result.reports[rank].wire_bytes < count / 4 + count / 1000 + 200, result.reports[rank].wire_bytes);
    }
  }
}

TEST("elias: the search divides as 64 bits do") {
  std::mt19937 random(1);
  const auto below = [&](uint32_t bits) { return uint32_t(random()) >> (32 - bits) >> random() % bits; };
  for (int i = 0; i < 1'000'000; ++i) {
    const uint32_t b = below(31), a = i % 2 ? below(17) : (1 << 17) - 1, divisor = std::max(below(17), 1u);
    CHECK(kernels::elias::scaled_by(b, a, divisor) == uint64_t(a) * b / divisor, a, " ", b, " ", divisor);
  }
}

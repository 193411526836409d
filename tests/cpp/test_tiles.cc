// Top-k by tiles and int2: the bits of their oracle on every instruction set, what decoders refuse, and their
// allreduce.
#include <random>

#include "codec/tiles.h"
#include "compressed.h"
#include "device.h"
#include "kernels/checksum.h"
#include "levels.h"
#include "tiles_oracle.h"

using namespace pycoll;
using codec::Tiled, codec::WireHeader;
using device_test::Data, device_test::make, device_test::same;
using oracle::Array, oracle::Memory;

namespace {

std::shared_ptr<Tiled> tiles(uint32_t k, uint32_t tile, uint32_t width = 2) {
  return Tiled::top_k({.k = k}, tile, width);
}

Memory encoded(const Tiled& codec, const Array& x, float* residual = nullptr) {
  Memory wire(codec.most_bytes(x.size()), std::byte{0xa5});
  CHECK(codec.encode(x, residual, {}, wire) == wire.size());
  return wire;
}

void compare(const Tiled& codec, const Array& x, const Array& residual) {
  const oracle::Tiles wanted = oracle::encode(codec.tiling(), x, residual);
  const Array before = make(Data::ties, x.size(), 5);
  Array sum = before;
  for (size_t i = 0; i < x.size(); ++i)
    if (wanted.sent[i]) sum[i] = std::isnan(wanted.decoded[i]) ? oracle::kNan : sum[i] + wanted.decoded[i];
  static const auto levels = available();
  for (const auto level : levels) {
    kernels::select_simd(level);
    const std::string what = concat(codec.describe(), ", ", x.size(), " elements, ", level);
    Array lost = residual, into(x.size(), 9), added = before;
    const Memory wire = encoded(codec, x, lost.empty() ? nullptr : lost.data());
    CHECK(Memory(wire.begin() + sizeof(WireHeader), wire.end()) == wanted.payload, what);
    CHECK(lost.empty() || same(lost, wanted.lost), what);
    codec::decode_into(into, wire, "here");
    codec::decode_add(added, wire, "here");
    CHECK(same(into, wanted.decoded) && same(added, sum), what);
  }
}

// Beside those of make(): what misleads the search for a threshold, and what overflows.
std::vector<Array> inputs(size_t count, size_t tile) {
  std::vector<Array> all;
  for (const Data data : device_test::kAllData) all.push_back(make(data, count, uint32_t(count)));
  const auto add = [&](auto change) {
    Array x = make(Data::normal, count, 3);
    for (size_t i = 0; i < count; ++i) x[i] = change(x[i], i);
    all.push_back(x);
  };
  add([&](float x, size_t i) { return std::ldexp(x, int(i / tile % 3) * 40 - 40); });
  add([](float x, size_t i) { return i % 128 < 2 ? x * 1e9f : x; });
  add([](float x, size_t i) { return i / 50 % 9 ? 0 : x; });
  add([](float x, size_t) { return oracle::to_bf16(x); });
  add([](float x, size_t) { return 1 + x / 4096; });
  add([](float x, size_t) { return std::copysign(std::numeric_limits<float>::max(), x); });
  add([](float x, size_t i) { return i % 3 ? std::bit_cast<float>(uint32_t(0xffffffff - i % 2)) : x / 0.0f; });
  return all;
}

void compare_all(const Tiled& codec) {
  const size_t tile = codec.tiling().tile;
  for (const size_t count : {size_t(0), size_t(1), size_t(33), tile + 32, 3 * tile - 5}) {
    for (const Array& x : inputs(count, tile)) {
      compare(codec, x, {});
      compare(codec, x, x);
    }
  }
}

// What a decoder says of a wire with a right checksum, after `change`.
std::string refusal(const Tiled& codec, const Array& x, const std::function<void(WireHeader&, std::byte*)>& change) {
  Memory wire = encoded(codec, x);
  WireHeader header = codec.header(x.size());
  change(header, wire.data() + sizeof header);
  codec::seal(wire, header, kernels::checksum(codec::payload_of(header, wire)));
  Array out(x.size(), 7);
  try {
    codec::decode_into(out, wire, "here");
  } catch (const TransportError& error) {
    CHECK(out == Array(x.size(), 7), "something was written");
    return error.what();
  }
  return "";
}

}  // namespace

TEST("tiles give the oracle's bits") {
  for (const uint32_t k : {1, 8, 64, 123, 410, 1023, 1024, 4096})
    if (!kQuick || k == 123) compare_all(*tiles(k, 4096));
  for (const uint32_t width : {2, 4, 8, 16, 32})
    for (const uint32_t k : {1, 7, 33, 63, 64, 255, 256}) compare_all(*tiles(k, 256, width));
  compare_all(*tiles(3, 64));
  for (const uint32_t width : {4, 8, 16}) compare_all(*tiles(16 * width - 1, 512, width));
  if (!kQuick) compare_all(*tiles(4096, 4096, 32));
}

TEST("what earlier tiles predict never changes a tile's bits") {
  constexpr size_t tile = 1024;
  const std::vector<Array> kinds = inputs(tile, tile);
  std::mt19937 random(1);
  for (const uint32_t k : {5, 20, 60, 140, 300}) {
    Array x;
    for (int run = 0; run < (kQuick ? 40 : 1000); ++run) {
      const Array& kind = kinds[random() % kinds.size()];
      const int exponent = random() % 2 ? 0 : int(random() % 280) - 150;
      for (size_t i = tile * (1 + random() % 6); i > 0; --i) x.push_back(std::ldexp(kind[i % tile], exponent));
    }
    compare(*tiles(k, tile), x, {});
    compare(*tiles(k, tile), x, x);
  }
}

TEST("int2 gives the oracle's bits") {
  for (const uint32_t block : {32, 128, 4096}) compare_all(*Tiled::int2(block));
}

TEST("blocks of zeros among others give the oracle's bits") {
  const auto [in, residual] = device_test::with_zero_blocks();
  const std::shared_ptr<Tiled> codecs[] = {Tiled::int2(32), Tiled::int2(4096), tiles(7, 64, 2), tiles(33, 256, 8),
                                           tiles(9, 4096, 32)};
  for (const auto& codec : codecs) {
    compare(*codec, in, {});
    compare(*codec, in, residual);
  }
}

TEST("a position takes at most 2 + log2(tile / k) bits, and a tile's no more than a bitmap") {
  for (uint32_t k = 1; k <= 4096; ++k) {
    const kernels::TileRecord record = tiles(k, 4096)->layout(0).whole;
    const uint32_t bits = record.marks + record.mark_bits - record.lows;
    CHECK(bits <= 4096 && bits <= k * (2 + std::log2(4096.0 / k)), k, " entries have ", bits, " bits");
  }
  CHECK(tiles(64, 4096)->layout(4096).bytes() * 8 == 64 * 10.5);
}

TEST("records and headers that no encoder writes are refused") {
  Array x(128 + 100);
  x[0] = x[128 + 2] = x[128 + 3] = x[128 + 96] = 1;
  const auto codec = tiles(4, 128);
  const kernels::TileLayout layout = codec->layout(x.size());
  const kernels::TileRecord last = layout.last;
  const auto says = [&](const char* words, const auto& change) {
    const std::string got = refusal(*codec, x, change);
    CHECK(got.find(words) != std::string::npos, got, ", wanted ", words);
  };
  const auto flip = [&](uint32_t bit) {
    return [=](WireHeader&, std::byte* payload) { payload[layout.whole.bytes + bit / 8] ^= std::byte(1 << bit % 8); };
  };
  for (const auto level : available()) {
    kernels::select_simd(level);
    says("tile 1 has a scale that is neither", flip(15));
    says("tile 1 has more positions than entries", flip(last.marks + 2));
    says("tile 1 has positions that do not ascend", flip(last.lows));
    says("tile 1 has a position behind its end", flip(last.lows + 2 * last.entries + 2));
  }
  says("values of 3 bits", [](WireHeader& header, std::byte*) { header.format = 3; });
  says("tiles of 8192 elements", [](WireHeader& header, std::byte*) { header.parameter = 8192 << 16 | 4; });
  says("0 entries in a tile", [](WireHeader& header, std::byte*) { header.parameter = 128 << 16; });
  says("129 entries in a tile", [](WireHeader& header, std::byte*) { header.parameter = 128 << 16 | 129; });
  says("bytes, wanted", [](WireHeader& header, std::byte*) { header.parameter = 128 << 16 | 40; });
  says("int2 in blocks of", [](WireHeader& header, std::byte*) { header.codec = uint8_t(codec::CodecId::int2); });
}

// With values in f32, one shot is the shorter way up to 4 ranks.
TEST("an allreduce keeps every rank's entries, in one shot or through owners, and sends what it says") {
  using namespace compressed;
  const auto codec = tiles(18, 64, 32);
  for (const int ranks : {1, 4, 5, 9}) {
    for (const size_t count : {size_t(70), size_t(64 * 45)}) {
      Array mean(count);
      std::vector<Array> lost;
      for (int rank = 0; rank < ranks; ++rank) {
        const oracle::Tiles own = oracle::encode(codec->tiling(), input(rank, count), Array(count));
        for (size_t i = 0; i < count; ++i) mean[i] += own.decoded[i];
        lost.push_back(own.lost);
      }
      for (float& number : mean) number /= float(ranks);
      for (const Shape& shape : {Shape{ranks, {}}, messages(ranks)}) {
        const Result result = run(shape, {codec, count, 1, true, ReduceOp::avg});
        for (size_t rank = 0; rank < size_t(ranks); ++rank)
          CHECK(same(result.out[rank], mean) && same(result.residual[rank], lost[rank]), shape.name(), ", ", count);
        if (count % size_t(64 * ranks) && ranks > 4) continue;
        const size_t chunk = count / size_t(ranks);
        const size_t each = ranks > 4 ? codec->most_bytes(chunk) + 4 * chunk : codec->most_bytes(count);
        CHECK(result.reports[0].wire_bytes == each * size_t(ranks - 1), shape.name(), ", ", count);
      }
    }
  }
}

// codec_cuda.h and the host side of the CUDA kernels, with fibers in place of a device: the wires of the CPU's codecs,
// and the CPU's words about wires that are broken.
#include <bit>
#include <cstddef>
#include <cstring>
#include <memory>
#include <vector>

#include "check.h"
#include "codec/blocks.h"
#include "codec/codec_cuda.h"
#include "codec/elias.h"
#include "codec/randomk.h"
#include "codec/shared_scale.h"
#include "codec/tiles.h"
#include "codec/topk.h"
#include "device.h"
#include "kernels/checksum.h"
#include "kernels/device/elias_cuda.h"
#include "kernels/device/tiles_cuda.h"
#include "kernels/reduce.h"

using namespace pycoll;
using namespace device_test;
using codec::ValueFormat;

namespace {

std::vector<std::unique_ptr<codec::Codec>> codecs() {
  std::vector<std::unique_ptr<codec::Codec>> all;
  for (int format = 0; format < codec::kValueFormats; ++format)
    all.push_back(codec::make({.format = ValueFormat(format), .block = 64}));
  all.push_back(codec::make({.block = 128, .stochastic = true, .seed = 3}));
  for (const bool exact : {true, false})
    for (const double ratio : {0.05, 0.9})
      all.push_back(std::make_unique<codec::TopK>(codec::Sparsity{ratio}, exact, ValueFormat::f32));
  all.push_back(std::make_unique<codec::TopK>(codec::Sparsity{0.05}, false, ValueFormat::int8));
  all.push_back(std::make_unique<codec::RandomK>(codec::Sparsity{0.05}, 9));
  all.push_back(std::make_unique<codec::RandomK>(codec::Sparsity{0.99}, 9));
  all.push_back(codec::Tiled::int2(128));
  all.push_back(std::make_unique<codec::Elias>(2));
  all.push_back(codec::Tiled::top_k({0.03}, 4096, 2));
  return all;
}

void* stream(uint64_t seed) {
  return reinterpret_cast<void*>(seed);
}

TEST("device: every codec, from its parameters to its wire and back") {
  for (const auto& codec : codecs()) {
    for (size_t count : {size_t(0), size_t(1), size_t(700), size_t(9001)}) {
      for (const bool fed : {false, true}) {
        if (kQuick && count > 700) continue;
        const std::string what = concat(codec->describe(), " of ", count, " fed ", fed);
        const auto in = make(Data::normal, count, 1);
        auto residual = fed ? make(Data::wide, count, 2) : std::vector<float>(), wanted_residual = residual;
        const codec::EncodeContext moment{.step = 5, .stream = 2, .index = 3};
        std::vector<std::byte> wanted(codec->most_bytes(count)), got(wanted.size(), kUntouched);
        wanted.resize(codec->encode(in, fed ? wanted_residual.data() : nullptr, moment, wanted));
        const uint64_t seed = 1 + count % kSeeds;
        const auto bytes = codec::cuda::encode(*codec, in, fed ? residual.data() : nullptr, moment, got, stream(seed));
        CHECK(bytes.value_or(sizeof(codec::WireHeader) + codec::cuda::header_of(got, stream(seed)).bytes) ==
                  wanted.size(),
              what);
        got.resize(wanted.size());
        CHECK(same(got, wanted), what);
        CHECK(same(residual, wanted_residual), what);
        CHECK(codec::cuda::check(got, stream(seed)) == count, what);
        std::vector<float> into(count, 9), wanted_into(count), sum(count, 0.5f), wanted_sum = sum;
        codec::decode_into(wanted_into, wanted, "");
        codec::decode_add(wanted_sum, wanted, "");
        codec::cuda::decode_into(into, got, stream(seed));
        codec::cuda::decode_add(sum, got, stream(seed));
        CHECK(same(into, wanted_into), what);
        CHECK(same(sum, wanted_sum), what);
      }
    }
  }
}

TEST("device: blocks of zeros among others give the CPU's wire and residual") {
  for (const auto& codec : codecs()) {
    if (codec->properties().is_sparse) continue;
    auto [in, residual] = device_test::with_zero_blocks();
    auto wanted_residual = residual;
    std::vector<std::byte> wanted(codec->most_bytes(in.size())), got(wanted.size(), kUntouched);
    codec->encode(in, wanted_residual.data(), {}, wanted);
    codec::cuda::encode(*codec, in, residual.data(), {}, got, stream(1));
    CHECK(same(got, wanted) && same(residual, wanted_residual), codec->describe());
  }
}

TEST("device: records of every width and of numbers that are not ordinary") {
  std::vector<std::unique_ptr<codec::Codec>> all;
  for (const double bits : {0.5, 1.25, 4.0}) all.push_back(std::make_unique<codec::Elias>(bits));
  for (const uint32_t width : {2, 4, 8, 16, 32})
    all.push_back(codec::Tiled::top_k({width == 8 ? 0.3 : 0.1}, 256, width));
  all.push_back(codec::Tiled::top_k({0.5}, 512, 2));
  all.push_back(codec::Tiled::int2(32));
  const size_t count = 301;
  for (const auto& codec : all) {
    for (const Data data : kAllData) {
      if (kQuick && data != Data::special) continue;
      const std::string what = concat(codec->describe(), " of data ", int(data));
      const auto in = make(data, count, 1);
      auto residual = make(data, count, 2), wanted_residual = residual, out = in, wanted_out = in;
      std::vector<std::byte> wanted(codec->most_bytes(count)), got(wanted.size(), kUntouched);
      codec->encode(in, wanted_residual.data(), {}, wanted);
      codec::cuda::encode(*codec, in, residual.data(), {}, got, stream(1));
      CHECK(same(got, wanted) && same(residual, wanted_residual), what);
      codec::decode_into(wanted_out, wanted, "");
      codec::cuda::decode_into(out, got, stream(2));
      CHECK(same(out, wanted_out), what);
    }
  }
}

TEST("device: a tile's threshold is found among magnitudes that share their leading bits") {
  const auto codec = codec::Tiled::top_k({0.06}, 4096, 2);
  // These take one, two and three histograms, and all have ties.
  for (const uint32_t step : {1u << 16, 1u << 8, 1u, 0u}) {
    std::vector<float> in(4096);
    for (uint32_t i = 0; i < in.size(); ++i) in[i] = std::bit_cast<float>(0x3f800000 + i * 389 % 1024 * step);
    std::vector<std::byte> wanted(codec->most_bytes(in.size())), got(wanted.size(), kUntouched);
    codec->encode(in, nullptr, {}, wanted);
    codec::cuda::encode(*codec, in, nullptr, {}, got, stream(1));
    CHECK(same(got, wanted), step);
  }
}

TEST("device: the sum of tile payloads has the bits of adding them in rank order") {
  const size_t count = 4096 + 301;
  // Only two records of the second tiling fit into shared memory together.
  for (const kernels::Tiling tiling : {kernels::Tiling{4096, 246, 2}, {4096, 1500, 32}, {2048, 99, 4}, {64, 0, 2}}) {
    for (const auto& [data, divisor] : {std::pair{Data::normal, 3}, {Data::special, 1}}) {
      if (kQuick && data != Data::normal) continue;
      const kernels::TileLayout layout(tiling, count);
      std::vector<float> wanted(count), got(count, 7);
      std::vector<std::vector<std::byte>> memory(5);
      std::vector<const std::byte*> payloads;
      for (size_t rank = 0; rank < memory.size(); ++rank) {
        const size_t misalignment = rank * (tiling.entries ? 5 : 4);
        memory[rank].resize(misalignment + layout.bytes());
        std::byte* const payload = memory[rank].data() + misalignment;
        kernels::encode_tiles(layout, make(data, count, rank).data(), nullptr, payload);
        kernels::decode_tiles(kernels::Store::add, layout, wanted.data(), payload);
        payloads.push_back(payload);
      }
      kernels::divide({reinterpret_cast<std::byte*>(wanted.data()), count, DType::f32}, divisor);
      kernels::cuda::sum_tiles(layout, got.data(), payloads, divisor, stream(1));
      CHECK(same(got, wanted), tiling.entries, " entries of data ", int(data));
    }
  }
}

std::string complaint(const std::function<void()>& decode) {
  try {
    decode();
  } catch (const TransportError& error) {
    return error.what();
  }
  return "none";
}

TEST("device: broken wires are refused in the CPU's words, before anything is written") {
  const size_t count = 900;
  for (const auto& codec : codecs()) {
    std::vector<std::byte> wire(codec->most_bytes(count));
    wire.resize(codec->encode(make(Data::normal, count, 1), nullptr, {}, wire));
    const auto look = [&](const std::vector<std::byte>& broken, const std::string& what) {
      std::vector<float> nowhere(count), out(count, 7);
      const auto words = complaint([&] { codec::decode_into(nowhere, broken, "given to decode"); });
      CHECK(words != "none", what);
      CHECK(complaint([&] { codec::cuda::decode_into(out, broken, stream(1)); }) == words, what, ": ", words);
      CHECK(complaint([&] { codec::cuda::decode_add(out, broken, stream(1)); }) == words, what, ": ", words);
      CHECK(complaint([&] { codec::cuda::check(broken, stream(1)); }) != "none", what);
      CHECK(same(out, std::vector<float>(count, 7)), what, ": something was written");
    };
    for (size_t at : {size_t(0), size_t(4), size_t(5), size_t(6), size_t(7), size_t(8), size_t(15), size_t(16),
                      size_t(23), size_t(24), size_t(28), size_t(33), wire.size() - 1}) {
      auto broken = wire;
      broken[at] ^= std::byte{0x5a};
      look(broken, concat(codec->describe(), " byte ", at));
    }
    for (size_t bytes : {size_t(0), size_t(31), size_t(32), wire.size() - 1})
      look({wire.begin(), wire.begin() + ptrdiff_t(bytes)}, concat(codec->describe(), " cut to ", bytes));
  }
}

TEST("device: wires whose checksum is right and whose payload is not are refused") {
  const size_t count = 900;
  const auto spoilt = [&](const codec::Codec& codec, size_t at, uint32_t value) {
    std::vector<std::byte> wire(codec.most_bytes(count));
    codec.encode(make(Data::normal, count, 1), nullptr, {}, wire);
    std::memcpy(&wire[at], &value, sizeof(value));
    codec::WireHeader header;
    std::memcpy(&header, wire.data(), sizeof(header));
    codec::seal(wire, header, kernels::checksum(codec::payload_of(header, wire)));
    std::vector<float> out(count);
    const auto words = complaint([&] { codec::decode_into(out, wire, "given to decode"); });
    CHECK(complaint([&] { codec::cuda::decode_into(out, wire, stream(1)); }) == words, words);
    return words;
  };
  const auto says = [](const std::string& words, const char* part) { return words.find(part) != std::string::npos; };
  const auto scaled = codec::make({.block = 64});
  CHECK(says(spoilt(*scaled, 36, 0xbf800000), "scale of block 1"), "");
  const codec::TopK sparse({.k = 40}, true, ValueFormat::f32);
  CHECK(says(spoilt(sparse, 32, 39), "blocks have 39 entries"), "");
  CHECK(says(spoilt(sparse, 32 + 16 + 160, 0xffffffff), "do not ascend"), "");
  CHECK(says(spoilt(sparse, sparse.most_bytes(count) - 4, 0xfffffffe), "of 900 elements"), "");
  CHECK(says(spoilt(sparse, offsetof(codec::WireHeader, parameter), 39), "wanted 250 for 39 entries"), "");
  CHECK(says(spoilt(sparse, offsetof(codec::WireHeader, version), 0x00050601), "values in format e4m3"), "");
}

TEST("device: with any bit of a record changed, tiles are decoded or refused as on the CPU") {
  const size_t count = 50;
  const auto codec = codec::Tiled::top_k({.k = 6}, 64, 2);
  std::vector<std::byte> right(codec->most_bytes(count));
  auto x = make(Data::normal, count, 1);
  x[8] = x[9] = x[49] = 5;
  codec->encode(x, nullptr, {}, right);
  const codec::WireHeader header = codec->header(count);
  for (size_t bit = 31; bit < 8 * header.bytes; bit += kQuick ? 5 : 1) {
    auto wire = right;
    wire[sizeof header + bit / 8] ^= std::byte(1 << bit % 8);
    codec::seal(wire, header, kernels::checksum(codec::payload_of(header, wire)));
    std::vector<float> wanted(count, 7), got = wanted;
    const auto words = complaint([&] { codec::decode_add(wanted, wire, "given to decode"); });
    CHECK(complaint([&] { codec::cuda::decode_add(got, wire, stream(1)); }) == words && same(got, wanted), bit);
    // Collectives decode without a check, which must stay within the array. The sanitizers watch this.
    kernels::cuda::decode_tiles(kernels::Store::into, codec->layout(count), got.data(), wire.data() + sizeof header,
                                stream(1));
  }
}

TEST("device: with any bit of a record changed, elias is decoded or refused as on the CPU") {
  const size_t count = 50;
  // The first has its bitmap in groups.
  for (const double bits : {0.5, 2.0}) {
    const codec::Elias codec(bits);
    std::vector<std::byte> right(codec.most_bytes(count));
    auto x = make(Data::normal, count, 1);
    x[8] = x[49] = 9;
    codec.encode(x, nullptr, {}, right);
    const codec::WireHeader header = codec.header(count);
    for (size_t bit = 30; bit < 8 * header.bytes; bit += kQuick ? 7 : 1) {
      auto wire = right;
      wire[sizeof header + bit / 8] ^= std::byte(1 << bit % 8);
      codec::seal(wire, header, kernels::checksum(codec::payload_of(header, wire)));
      std::vector<float> wanted(count, 7), got = wanted;
      const auto words = complaint([&] { codec::decode_add(wanted, wire, "given to decode"); });
      CHECK(complaint([&] { codec::cuda::decode_add(got, wire, stream(1)); }) == words && same(got, wanted), bit);
      kernels::cuda::decode_elias(kernels::Store::into, codec.layout(count), got.data(), wire.data() + sizeof header,
                                  stream(1));
    }
  }
}

TEST("device: what has no kernels is refused") {
  const codec::SharedScale shared(16, 256);
  std::vector<float> x(10);
  std::vector<std::byte> wire(1000);
  bool refused = false;
  try {
    codec::cuda::encode(shared, x, nullptr, {}, wire, stream(1));
  } catch (const InvalidArgument&) {
    refused = true;
  }
  CHECK(refused, "");
}

}  // namespace

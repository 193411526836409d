// Mutated payloads of all codecs: a decoder reads and writes within its arrays, or refuses and writes nothing.
#include "codec/blocks.h"
#include "codec/elias.h"
#include "codec/randomk.h"
#include "codec/sparse.h"
#include "codec/tiles.h"
#include "codec/topk.h"
#include "fuzz.h"
#include "kernels/checksum.h"
#include "kernels/simd.h"
#include "levels.h"

using namespace pycoll;
using namespace pycoll::codec;
using fuzz::Data, fuzz::Random;

namespace {

constexpr size_t kMostElements = 1 << 18;  // that are decoded

std::unique_ptr<Codec> any_codec(Random& random) {
  const Sparsity sparsity{0, 1 + random.below(200)};
  switch (random.below(8)) {
    case 0: return std::make_unique<TopK>(sparsity, true, ValueFormat(random.below(5)));
    case 1: return std::make_unique<RandomK>(sparsity, random.bits(), ValueFormat(random.below(5)));
    case 2: return Tiled::top_k({double(sparsity.k) / 500}, 64u << random.below(7), 2u << random.below(5));
    case 3: return Tiled::int2(32u << random.below(8));
    case 4:
    case 5: return std::make_unique<Elias>(0.5 + double(random.below(449)) / 128);
    default: return make({ValueFormat(random.below(kValueFormats)), 32u << random.below(8)});
  }
}

Data any_wire(Random& random) {
  const auto codec = any_codec(random);
  std::vector<float> x(random.one_in(100) ? kSparseBlock + random.below(1000) : random.below(700));
  for (float& number : x) number = float(int(random.below(2001)) - 1000) / 8;
  Data wire(codec->most_bytes(x.size()));
  wire.resize(codec->encode(x, nullptr, {}, wire));
  return wire;
}

WireHeader header_in(const Data& wire) {
  WireHeader header;
  if (wire.size() >= sizeof header) std::memcpy(&header, wire.data(), sizeof header);
  return header;
}

// Most mutants get a right checksum, or nothing behind it would be reached.
void mutate(Random& random, Data& wire) {
  if (random.one_in(8)) return random.mutate(wire);
  WireHeader header = header_in(wire);
  Data payload(wire.begin() + sizeof header, wire.end());
  for (size_t left = 1 + random.below(3); left; --left) {
    switch (random.below(8)) {
      case 0: header.codec = uint8_t(random.below(codec_count() + 1)); break;
      case 1:
        header.format = uint8_t(random.one_in(4) ? 2u << random.below(6) : random.below(kValueFormats + 1));
        break;
      case 2:
      case 3: header.count = random.instead_of(header.count); break;
      case 4: header.parameter = uint32_t(random.instead_of(header.parameter)); break;
      default: random.mutate(payload);
    }
  }
  header.bytes = random.one_in(8) ? random.instead_of(header.bytes) : payload.size();
  wire.resize(sizeof header);
  wire.insert(wire.end(), payload.begin(), payload.end());
  seal(wire, header, kernels::checksum(payload));
}

template <class Call>
bool accepts(Call call) {
  try {
    call();
    return true;
  } catch (const TransportError&) {
    return false;
  }
}

// Whoever has no array yet makes one of the size that check() has passed, so it must follow from the payload's length.
void check_claims(const WireHeader& header) {
  const auto id = CodecId(header.codec);
  if (id == CodecId::tiles) {
    CHECK(header.count <= header.bytes / 4 * kernels::kMostTile, header.count, " elements in ", header.bytes, " bytes");
    return;
  }
  if (id != CodecId::topk && id != CodecId::randomk) {
    CHECK(header.count / (id == CodecId::elias ? 16 : 8) <= header.bytes, header.count, " elements in ", header.bytes,
          " bytes");
    return;
  }
  CHECK(header.count >> 32 == 0 && header.parameter / 2 <= header.bytes, header.parameter, " entries of ", header.count,
        " elements in ", header.bytes, " bytes");
  CHECK(id == CodecId::randomk || header.count / kSparseBlock <= header.bytes / 4);
}

}  // namespace

TEST("mutated payloads are decoded or refused") {
  const auto levels = available();
  fuzz::run([&](Random& random) {
    kernels::select_simd(levels[random.below(levels.size())]);
    Data mutant = any_wire(random);
    mutate(random, mutant);
    const Data wire = mutant;  // without spare capacity, which would hide a read behind its end
    const WireHeader header = header_in(wire);
    const bool checked = accepts([&] { codec::check(wire, header.count, "fuzzed"); });
    if (checked) check_claims(header);
    if (header.count > kMostElements) return checked;

    const std::vector<float> before(header.count, 7);
    std::vector<float> out = before, sum = before;
    const bool decoded = accepts([&] { decode_into(out, wire, "fuzzed"); });
    CHECK(accepts([&] { decode_add(sum, wire, "fuzzed"); }) == decoded);
    CHECK(decoded ? checked : out == before && sum == before);
    if (checked && (CodecId(header.codec) == CodecId::topk || CodecId(header.codec) == CodecId::identity)) {
      std::vector<uint32_t> index(sparse_room(header));
      std::vector<float> value(index.size());
      CHECK(accepts([&] { sparse_entries(header, payload_of(header, wire), index.data(), value.data(), "fuzzed"); }) ==
            decoded);
    }
    return decoded;
  });
}

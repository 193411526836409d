// Decoding of elias.h on a device.
//
// Collectives do not check their payloads, so whatever a payload says, decoders stay within it and within their array.
#pragma once
#include "kernels/device/dense_chunks_body.h"
#include "kernels/device/elias_block.h"

namespace pycoll::kernels::device {
namespace {

// Tables that deposit the bits of a plane into the marked elements of a pack. The index has four marks above the next
// four bits.
struct EliasDeposits {
  alignas(8) uint32_t pairs[256][2];  // Each bit is the lowest of its element's symbol.
  uint8_t marks[256];                 // Each bit is in the place of its element's mark.
};

// Decodes this block's record of one payload after another.
template <class C>
class EliasDecoder {
 public:
  PYCOLL_DEVICE EliasDecoder(C& on, const EliasLayout& layout)
      : on_(on), length_(layout.length_of(on.block())), words_(layout.words_for(length_)), stride_(layout.words) {
    static_assert(kThreads == 256, "each thread makes an entry");
    uint32_t pairs[2] = {}, marks = 0;
    PYCOLL_UNROLL
    for (uint32_t c = 0, bits = on.thread(); c < kPack; ++c) {
      const uint32_t mark = on.thread() >> (4 + c) & 1, bit = bits & mark;
      pairs[c / 2] |= bit << 16 * (c % 2), marks |= bit << c, bits >>= mark;
    }
    EliasDeposits& deposits = on.template shared<EliasDeposits>();
    deposits.pairs[on.thread()][0] = pairs[0], deposits.pairs[on.thread()][1] = pairs[1];
    deposits.marks[on.thread()] = uint8_t(marks);
  }

  // Decodes the block's record into x. Returns false in some thread if check_elias() would find a fault.
  PYCOLL_DEVICE bool decode(const std::byte* payload, Packs<float>& x) {
    const uint32_t* const record = reinterpret_cast<const uint32_t*>(payload) + uint64_t(on_.block()) * stride_;
    const uint32_t first = record[0];
    const float unit = as<float>(first & ~elias::kGrouped);
    if (!(unit >= 0x1p-126f && unit <= 0x1p126f)) {
      for_held(on_, x, [&](float& value, uint32_t) { value = as<float>(first == elias::kNotFinite ? first : 0); });
      return first == 0 || first == elias::kNotFinite;
    }
    PYCOLL_NO_UNROLL
    for (uint32_t w = on_.thread(); w < words_ + 2; w += kThreads)
      on_.template shared<EliasWords>().of[w] = w < words_ ? record[w] : 0;
    on_.sync();
    Pairs own = {};
    const bool is_valid = read(first & elias::kGrouped, own);
    EliasSymbols& symbols = on_.template shared<EliasSymbols>();
    PYCOLL_UNROLL
    for (uint32_t j = 0; j < kNeighbours / 2; ++j) symbols.pairs[on_.thread() * (kNeighbours / 2) + j] = own[j];
    on_.sync();
    const uint32_t* const held = symbols.pairs + uint32_t(first_element(on_, 0)) / 2;
    PYCOLL_UNROLL
    for (uint32_t i = 0; i < kRows * kPack; ++i) {
      const uint32_t symbol = held[(i / kPack * kRow + i % kPack) / 2] >> 16 * (i % 2);
      // A magnitude of 1/8 decodes to 0.
      const float size = elias::value_of(fmaxf(float(symbol >> 1 & 0x7fff), 0.125f), unit);
      x[i / kPack][i % kPack] = as<float>(as<uint32_t>(size) + (symbol << 31));
    }
    return is_valid;
  }

 private:
  using Pairs = uint32_t[kNeighbours / 2];  // a thread's symbols, two per word

  // Returns 32 bits of the record from bit `at` on. Those behind its end are 0.
  PYCOLL_DEVICE uint32_t bits_at(uint32_t at) const {
    const uint32_t* const words = on_.template shared<EliasWords>().of + (at / 32 < words_ ? at / 32 : words_);
    return uint32_t((uint64_t(words[1]) << 32 | words[0]) >> at % 32);
  }

  PYCOLL_DEVICE bool read(bool is_grouped, Pairs& pairs) {
    const uint32_t begin = on_.thread() * kNeighbours, left = begin < length_ ? length_ - begin : 0;
    const uint32_t own = left < kNeighbours ? left : kNeighbours;
    uint32_t marks = 0, at = 32 + (is_grouped ? (length_ + 3) / 4 : length_);
    if (is_grouped) {
      const uint32_t flags = bits_at(32 + begin / 4) & ((1u << (own + 3) / 4) - 1);
      const auto groups = all_.prefix(on_, bits_of(flags));
      uint32_t nibbles = bits_at(at + 4 * groups.before);
      for (uint32_t g = 0; g < 4; ++g)
        if (flags >> g & 1) marks |= (nibbles & 15) << 4 * g, nibbles >>= 4;
      at += 4 * groups.total;
    } else {
      marks = bits_at(32 + begin) & ((1u << own) - 1);
    }
    const bool is_inside = marks >> own == 0;
    for (uint32_t level = 0;; ++level) {
      const auto listed = all_.prefix(on_, bits_of(marks));
      if (listed.total == 0) return is_inside && at <= 32 * words_;
      if (level == elias::kMostLevels) return false;
      if (marks) marks = read_level(level, marks, at + listed.before, at + listed.total + listed.before, pairs);
      at += 2 * listed.total;
    }
  }

  // Adds a level's bits to the marked symbols, and a leading 1 to those that end. Returns the marks of the others.
  PYCOLL_DEVICE uint32_t read_level(uint32_t level, uint32_t marks, uint32_t lowest_at, uint32_t more_at,
                                    Pairs& pairs) const {
    const EliasDeposits& deposits = on_.template shared<EliasDeposits>();
    uint32_t lowest = bits_at(lowest_at), ends = ~bits_at(more_at), ended = 0;
    PYCOLL_UNROLL
    for (uint32_t g = 0; g < kNeighbours / kPack; ++g) {
      const uint32_t row = marks << 4 >> 4 * g & 0xf0;
      PYCOLL_UNROLL
      for (uint32_t h = 0; h < 2; ++h)
        pairs[2 * g + h] +=
            (deposits.pairs[row | (lowest & 15)][h] + 2 * deposits.pairs[row | (ends & 15)][h]) * (1u << level);
      ended += uint32_t(deposits.marks[row | (ends & 15)]) << 4 * g;
      lowest >>= bits_of(row), ends >>= bits_of(row);
    }
    return marks ^ ended;
  }

  C& on_;
  const uint32_t length_, words_, stride_;
  BlockReductions all_;
};

// Checks a payload, and sets `is_faulty` to 1 on a fault.
struct CheckElias {
  EliasLayout layout;
  const std::byte* payload;
  uint32_t* is_faulty;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    Packs<float> unused;
    // All writers store the same word.
    if (!EliasDecoder(on, layout).decode(payload, unused)) *is_faulty = 1;
  }
};

struct DecodeElias {
  EliasLayout layout;
  const std::byte* payload;
  FloatArray out;
  Store store;

  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on) const {
    const uint64_t first = first_element(on, on.block());
    Packs<float> x;
    EliasDecoder(on, layout).decode(payload, x);
    if (store == Store::add) {
      Packs<float> former;
      out.load(first, former);
      PYCOLL_UNROLL
      for (uint32_t i = 0; i < kRows * kPack; ++i) Add::take(x[i / kPack][i % kPack], former[i / kPack][i % kPack]);
    }
    out.store(first, x);
  }
};

// The kernel of ChunkCodec::sum(), which writes each element once.
struct SumElias {
  EliasLayout layout;
  Chunks from;
  FloatSource own;
  FloatArray out;
  int divisor;

  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on) const {
    EliasDecoder decoder(on, layout);
    sum_tile(on, from, own, out, divisor,
             [&](const std::byte* payload, Packs<float>& x) PYCOLL_IN_PLACE { decoder.decode(payload, x); });
  }
};

}  // namespace
}  // namespace pycoll::kernels::device

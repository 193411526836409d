// The kernels of elias.h on a device. A block of threads takes a block of elements.
//
// For arithmetic and global memory, a thread holds the packs of pack.h. For the bits of a record it takes 16
// neighbouring symbols, which pass through shared memory. A mask marks those that are in a level's list, and a scan
// over the threads tells each where its bits of the level's two planes are.
//
// Collectives do not check their payloads, so whatever a payload says, decoders stay within it and within their array.
#pragma once
#include "kernels/chunk_codec.h"
#include "kernels/device/dense_chunks_body.h"
#include "kernels/device/tile_encode_body.h"
#include "kernels/elias.h"
#include "kernels/elias_rule.h"

namespace pycoll::kernels::device {
namespace {

inline constexpr uint32_t kNeighbours = EliasLayout::kBlock / kThreads;
static_assert(EliasLayout::kBlock == kTile && kPack == 4, "a pack is a group of the bitmap");

// Each element's 2 * magnitude + sign.
union alignas(16) EliasSymbols {
  uint16_t of[kTile];
  uint32_t pairs[kTile / 2];  // The first symbol of a pair is its lower half.
};

// A record, and zeros behind it.
struct EliasWords {
  uint32_t of[EliasLayout::kMostWords + 2];
};

// Reductions over a block. Each has one barrier, since they take two places in shared memory in turn. So a kernel must
// use a single object for all of them. Sums must stay below 2^30.
class BlockReductions {
 public:
  // The sums over the earlier threads and over all.
  struct Prefix {
    uint32_t before, total;
  };

  template <class C>
  PYCOLL_DEVICE uint32_t max(C& on, uint32_t value) {
    return on.max(of_warps(on, on.max(value)));
  }
  template <class C>
  PYCOLL_DEVICE uint32_t sum(C& on, uint32_t value) {
    return total_of(on, of_warps(on, on.sum(value)));
  }
  template <class C>
  PYCOLL_DEVICE Prefix prefix(C& on, uint32_t value) {
    const uint32_t in_warp = on.scan(value), of_warp = of_warps(on, in_warp);
    return {on.sum(lane(on) < warp(on) ? of_warp : 0) + in_warp - value, total_of(on, of_warp)};
  }

 private:
  template <class C>
  PYCOLL_DEVICE static uint32_t total_of(C& on, uint32_t of_warp) {
    return on.sum(of_warp) / (kWarp / kWarps);
  }
  // Lane w gets the value of the last lane of warp w, and further lanes repeat those.
  template <class C>
  PYCOLL_DEVICE uint32_t of_warps(C& on, uint32_t value) {
    WarpTotals& totals = on.template shared<WarpTotals[2]>()[turn_ ^= 1];
    if (lane(on) == kWarp - 1) totals.of[warp(on)] = value;
    on.sync();
    return totals.of[lane(on) % kWarps];
  }

  uint32_t turn_ = 0;
};

// The bits of the groups of four that have a mark.
PYCOLL_DEVICE uint32_t groups_of(uint32_t marks) {
  return bool(marks & 0xf) | bool(marks & 0xf0) << 1 | bool(marks & 0xf00) << 2 | bool(marks & 0xf000) << 3;
}

struct EncodeElias {
  EliasLayout layout;
  FloatSource from;
  uint32_t* payload;

  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on) const {
    uint32_t* const record = on.template shared<EliasWords>().of;
    const uint32_t length = layout.length_of(on.block()), words = layout.words_for(length);
    PYCOLL_UNROLL
    for (uint32_t w = 0; w < EliasLayout::kMostWords; w += kThreads) record[w + on.thread()] = 0;
    Packs<float> sizes, owed;
    load(on, sizes, owed);
    BlockReductions all;
    uint32_t of_groups[kRows], largest = 0;
    PYCOLL_UNROLL
    for (uint32_t r = 0; r < kRows; ++r) of_groups[r] = size_of(on, sizes[r]);
    for (const uint32_t bits : of_groups) largest = bits > largest ? bits : largest;
    largest = all.max(on, largest);
    if (largest >= kInfinity) {
      if (on.thread() == 0) record[0] = elias::kNotFinite;
      for_held(on, owed, [](float& x, uint32_t) { x = 0; });
    } else if (as<float>(largest) >= elias::kLeastSize) {
      const Trial found = find_unit(on, all, sizes, of_groups, as<float>(largest), length);
      quantize(on, sizes, found, owed);
      write(on, all, record, found.unit, length);
    }
    if (from.feeds()) from.lose(first_element(on, on.block()), owed);
    on.sync();
    PYCOLL_NO_UNROLL
    for (uint32_t w = on.thread(); w < words; w += kThreads)
      payload[uint64_t(on.block()) * layout.words + w] = record[w];
  }

  // `sizes` gets those of what is encoded, with their signs. `owed` gets what is lost unless it is sent.
  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void load(C& on, Packs<float>& sizes, Packs<float>& owed) const {
    from.in.load(first_element(on, on.block()), sizes);
    for_held(on, owed, [](float& x, uint32_t) { x = 0; });
    if (from.feeds()) {
      Floats{from.residual, layout.count}.load(first_element(on, on.block()), owed);
      bound_residual(on, from.rule, EliasLayout::kBlock, sizes, owed);
      PYCOLL_UNROLL
      for (uint32_t i = 0; i < kRows * kPack; ++i) {
        const float fresh = sizes[i / kPack][i % kPack], kept = owed[i / kPack][i % kPack];
        sizes[i / kPack][i % kPack] = fresh + from.rule.feed * kept, owed[i / kPack][i % kPack] = fresh + kept;
      }
    }
    // Weights and their differences are exact, so the compiler computes the second term.
    const float weight = elias::weight_at(float(uint32_t(first_element(on, 0))));
    PYCOLL_UNROLL
    for (uint32_t i = 0; i < kRows * kPack; ++i)
      sizes[i / kPack][i % kPack] *=
          weight + (elias::weight_at(float(i / kPack * kRow + i % kPack)) - elias::weight_at(0.f));
  }

  PYCOLL_DEVICE PYCOLL_IN_PLACE float rounded_up(float size, float inverse_unit) const {
    return elias::rounded_up(fabsf(size), inverse_unit, elias::rounding_for(layout.words));
  }

  struct Trial {
    float unit, inverse;
    bool is_last;
  };
  // All threads count the bits of a trial, and the first chooses the next one.
  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE Trial find_unit(C& on, BlockReductions& all, const Packs<float>& sizes,
                                                const uint32_t (&of_groups)[kRows], float largest,
                                                uint32_t length) const {
    elias::UnitSearch search(largest, length, 32 * (layout.words_for(length) - 1));
    Trial& trial = on.template shared<Trial>();
    for (float inverse = 1 / search.unit();; inverse = trial.inverse) {
      const uint32_t bits = bits_with(on, all, sizes, of_groups, inverse, length);
      if (on.thread() == 0) {
        const bool is_last = search.note(bits);
        trial = {search.unit(), 1 / search.unit(), is_last};
      }
      on.sync();
      if (trial.is_last) return trial;
    }
  }

  // The length of the code. `of_groups` has the bits of each pack's largest size.
  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE uint32_t bits_with(C& on, BlockReductions& all, const Packs<float>& sizes,
                                                   const uint32_t (&of_groups)[kRows], float inverse_unit,
                                                   uint32_t length) const {
    uint32_t levels = 0, groups = 0;
    for_held(on, sizes, [&](float size, uint32_t) {
      levels += (as<uint32_t>(elias::at_least_half(rounded_up(size, inverse_unit))) >> 23) - elias::kExponentOfZero;
    });
    for (const uint32_t size : of_groups) groups += rounded_up(as<float>(size), inverse_unit) >= 1;
    const uint32_t both = all.sum(on, groups << 16 | levels);
    return elias::bitmap_bits(length, both >> 16) + 2 * (both & 0xffff);
  }

  // Writes the symbols, and subtracts what they decode to from `owed`.
  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void quantize(C& on, const Packs<float>& sizes, const Trial& found,
                                              Packs<float>& owed) const {
    uint32_t* const pairs = on.template shared<EliasSymbols>().pairs + uint32_t(first_element(on, 0)) / 2;
    PYCOLL_UNROLL
    for (uint32_t i = 0, pair = 0; i < kRows * kPack; ++i) {
      const float size = sizes[i / kPack][i % kPack];
      const uint32_t magnitude = uint32_t(rounded_up(size, found.inverse)),
                     symbol = shifted_in(magnitude, as<uint32_t>(size));
      float& x = owed[i / kPack][i % kPack];
      const float left = x - copysignf(elias::value_of(float(magnitude), found.unit), size);
      x = magnitude ? left : x;
      pair = i % 2 ? pair + (symbol << 16) : symbol;
      if (i % 2) pairs[(i / kPack * kRow + i % kPack) / 2] = pair;
    }
    on.sync();
  }

  template <class C>
  PYCOLL_DEVICE static void write(C& on, BlockReductions& all, uint32_t* record, float unit, uint32_t length) {
    const EliasSymbols& symbols = on.template shared<EliasSymbols>();
    const uint32_t begin = on.thread() * kNeighbours;
    uint32_t marks = 0;
    PYCOLL_UNROLL
    for (uint32_t j = 0; j < kNeighbours; ++j)
      if (symbols.pairs[begin / 2 + j / 2] & 0xfffeu << 16 * (j % 2)) marks |= 1u << j;
    const auto groups = all.prefix(on, bits_of(groups_of(marks)));
    const uint32_t bitmap = elias::bitmap_bits(length, groups.total);
    if (on.thread() == 0) record[0] = as<uint32_t>(unit) | (bitmap < length ? elias::kGrouped : 0);
    if (bitmap < length) {
      put_bits(on, record, 32 + 4 * on.thread(), groups_of(marks));
      uint32_t nibbles = 0;
      for (uint32_t j = kNeighbours; j > 0; j -= 4)
        if (const uint32_t nibble = marks >> (j - 4) & 15) nibbles = nibbles << 4 | nibble;
      put_bits(on, record, 32 + (length + 3) / 4 + 4 * groups.before, nibbles);
    } else {
      put_bits(on, record, 32 + begin, marks);
    }
    for (uint32_t at = 32 + bitmap, level = 0;; ++level) {
      const Planes own = planes_of(symbols.of + begin, marks, level);
      // The upper halves count the next level's list.
      const auto listed = all.prefix(on, bits_of(own.marks) << 16 | bits_of(marks));
      const uint32_t before = listed.before & 0xffff, total = listed.total & 0xffff;
      put_bits(on, record, at + before, own.lowest);
      put_bits(on, record, at + total + before, own.more);
      if (listed.total >> 16 == 0) return;
      at += 2 * total, marks = own.marks;
    }
  }

  // A thread's bits of a level, and its marks of the next one.
  struct Planes {
    uint32_t lowest = 0, more = 0, marks = 0;
  };
  // It visits only the marked symbols, from the last one. Each bit enters its plane as a sign, by one instruction.
  PYCOLL_DEVICE static Planes planes_of(const uint16_t* symbols, uint32_t marks, uint32_t level) {
    Planes planes;
    PYCOLL_NO_UNROLL
    while (marks) {
      const uint32_t j = highest_bit(marks), symbol = symbols[j], room = (4u << level) - 1 - symbol;
      planes.lowest = shifted_in(planes.lowest, symbol << (31 - level));
      planes.more = shifted_in(planes.more, room);
      planes.marks |= 1u << j & uint32_t(int32_t(room) >> 31);
      marks ^= 1u << j;
    }
    return planes;
  }
};

// Deals the bits of a plane out to the marked elements of a pack. The index has four marks above the next four bits.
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

  // Returns false in some thread if check_elias() finds a fault.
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
  using Pairs = uint32_t[kNeighbours / 2];  // of a thread's symbols

  // 32 bits of the record from bit `at` on. Those behind its end are 0.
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

// On a fault, `is_faulty` becomes 1.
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

// ChunkCodec::sum(), which writes each element once.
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

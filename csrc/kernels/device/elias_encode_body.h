// Encoding of elias.h on a device.
#pragma once
#include "kernels/device/elias_block.h"
#include "kernels/device/float_array.h"
#include "kernels/device/quantize_body.h"

namespace pycoll::kernels::device {
namespace {

// Returns a bit for each group of four that has a mark.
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

  // Loads the weighted values to encode into `sizes`, and into `owed` what goes to the residual unless it is sent.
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
  // Searches for the unit. All threads count the bits of a trial, and the first chooses the next one.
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

  // Returns the code's length in bits for a unit. `of_groups` has the bits of each pack's largest size.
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
  // Returns a thread's bits of a level. It visits only the marked symbols, from the last one. Each bit enters its plane
  // as a sign, by one instruction.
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

}  // namespace
}  // namespace pycoll::kernels::device

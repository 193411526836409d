// Encoding of elias.h over one instruction set, Isa.
//
// A symbol is twice the magnitude plus the sign bit. Each level writes two bit planes of a list of symbols: their
// lowest bits, and whether more than the leading one is left. Those with more are compacted into the next list.
//
// In an anonymous namespace, and nothing from std is called; reduce_body.h explains why.
#pragma once
#include "kernels/cpu/bit_string.h"
#include "kernels/cpu/compaction.h"
#include "kernels/cpu/elias_table.h"
#include "kernels/cpu/quantize_body.h"
#include "kernels/elias_rule.h"

namespace pycoll::kernels {
namespace {
namespace elias {

inline constexpr size_t kBlock = EliasLayout::kBlock;
inline constexpr size_t kRun = 64;  // Zeros pad a short block to a multiple of this.

template <class Isa>
using Signed = Vector<int32_t, Isa::width>;

template <class To, class From>
To converted(From from) {
  return __builtin_convertvector(from, To);
}

// Returns, in every four lanes, the pairwise maxima of those lanes of a, and then of b. Floats have one instruction for
// such a shuffle, which stays within 16 bytes.
template <class V, size_t... i>
V larger_of_pairs(V a, V b, std::index_sequence<i...>) {
  using F = Vector<float, sizeof(V)>;
  constexpr auto source = [](size_t lane) { return lane / 4 * 4 + lane % 2 * 2 + lane % 4 / 2 * sizeof...(i); };
  const V even = as<V>(__builtin_shufflevector(as<F>(a), as<F>(b), source(i)...));
  const V odd = as<V>(__builtin_shufflevector(as<F>(a), as<F>(b), (source(i) + 1)...));
  return even > odd ? even : odd;
}

// Moves the symbols that `kept` marks to the front, shifted down, and pads them with 32 zeros. Returns their number.
template <class Isa>
size_t compact(uint32_t* symbols, size_t count, const uint32_t* kept, int shift) {
  using U = BitsOf<Floats<Isa>>;
  constexpr size_t lanes = kLanes<Isa>;
  uint32_t *to = symbols, next = kept[0];
  for (size_t i = 0; i < count; i += kGroup) {
    const uint32_t word = next;
    next = kept[i / kGroup + 1];  // It is loaded ahead of the stores; bit_places.h explains why.
    U all[kGroup / lanes];
#pragma GCC unroll 8
    for (size_t v = 0; v < kGroup / lanes; ++v) all[v] = load<U>(bytes_at(symbols + i + v * lanes));
#pragma GCC unroll 8
    for (size_t v = 0; v < kGroup / lanes; ++v) {
      const uint32_t mask = word >> v * lanes & ((1u << lanes) - 1);
      store(bytes_at(to), Isa::compress(U(all[v] >> shift), mask));
      to += ones_of<lanes>(mask);
    }
  }
  memset(to, 0, kGroup * 4);
  return size_t(to - symbols);
}

// A source that adds only a part of its residual.
struct PartialFeedbackSource : FeedbackSource {
  float feed;
  template <class F>
  F at(size_t i) const {
    return load_floats<F>(in + i) + feed * load_floats<F>(residual + i);
  }
};

// Returns the value that goes to the residual unless it is sent.
template <class F, class Source>
F owed(const Source& x, size_t i) {
  return x.template at<F>(i);
}
template <class F>
F owed(const PartialFeedbackSource& x, size_t i) {
  return x.FeedbackSource::at<F>(i);
}

template <class Isa>
class Encoder {
 public:
  explicit Encoder(float rounding) : rounding_(rounding) {}

  // Encodes one block. `x` is padded, and so is `out`, which gets the decoded values unless it is null.
  template <class Source>
  void encode(Source x, uint32_t length, uint32_t words, std::byte* record, float* out) {
    length_ = length, padded_ = (length + kRun - 1) / kRun * kRun;
    const uint32_t largest = measure(x);
    memset(record_, 0, 4 * words + 8);
    if (largest >= 0x7f800000) {
      store(record_, kNotFinite);
      for (size_t i = 0; i < padded_; i += lanes) x.lose(i, F{});
      for (size_t i = 0; out && i < padded_; i += lanes) store_floats(out + i, quiet_nan<F>());
    } else if (as<float>(largest) < kLeastSize) {
      for (size_t i = 0; i < padded_; i += lanes) x.lose(i, owed<F>(x, i));
      if (out) memset(out, 0, 4 * padded_);
    } else {
      UnitSearch search(as<float>(largest), length, 32 * (words - 1));
      size_t fetched = 0;
      const auto bits = [&](float inverse_unit) {
        return rounding_ < 0.5f ? bits_with<true>(inverse_unit, x, fetched)
                                : bits_with<false>(inverse_unit, x, fetched);
      };
      while (!search.note(bits(1 / search.unit()))) fetched += kBlock / 4;
      quantize(x, search.unit(), out);
      write(search.unit());
    }
    memcpy(record, record_, 4 * words);
  }

 private:
  using F = Floats<Isa>;
  using U = BitsOf<F>;
  using S = Signed<Isa>;
  static constexpr size_t lanes = kLanes<Isa>;

  const float rounding_;

  F sizes_at(size_t i) const { return load<F>(bytes_at(sizes_ + i)); }

  // Computes the weighted magnitudes, and each group's maximum in any order. Returns the bits of the largest of all,
  // which may be a NaN.
  template <class Source>
  uint32_t measure(Source x) {
    const auto larger = [](S a, S b) { return a > b ? a : b; };
    const auto of_pairs = [](S a, S b) { return larger_of_pairs(a, b, std::make_index_sequence<lanes>()); };
    F weights = weight_at(iota<F>());
    const float fall = weight_at(float(lanes)) - weight_at(0.0f);  // All these numbers are exact.
    S most{};
    for (size_t i = 0, end = padded_; i < end; i += 4 * lanes) {
      S sizes[4];
#pragma GCC unroll 4
      for (size_t v = 0; v < 4; ++v)
        sizes[v] = as<S>(F(x.template at<F>(i + v * lanes) * (v ? weights + float(v) * fall : weights))) & 0x7fffffff;
      weights += 4 * fall;
#pragma GCC unroll 4
      for (size_t v = 0; v < 4; ++v) store(bytes_at(sizes_ + i + v * lanes), sizes[v]);
      const S groups = of_pairs(of_pairs(sizes[0], sizes[1]), of_pairs(sizes[2], sizes[3]));
      store(bytes_at(groups_ + i / 4), groups);
      most = larger(most, groups);
    }
    return uint32_t(fold<int(lanes) / 2>(most, larger));
  }

  // Returns the code's length in bits for a unit. The search leaves memory idle, so it prefetches half of the next
  // block, and quantize() the rest. Both prefetch into L2, since L1 holds the sizes.
  template <bool has_dead_zone, class Source>
  uint32_t bits_with(float inverse_unit, Source x, size_t fetched) const {
    const float rounding = rounding_;
    U exponents{};
    S groups{};
    for (size_t i = 0; i < padded_; i += kRun) {
      x.template prefetch<Cache::second>(kBlock + fetched % (kBlock / 2) + i / 4);
#pragma GCC unroll 16
      for (size_t j = 0; j < kRun; j += lanes) {
        const F rounded = rounded_up(sizes_at(i + j), inverse_unit, rounding);
        exponents += as<U>(has_dead_zone ? at_least_half(rounded) : rounded) >> 23;
      }
#pragma GCC unroll 4
      for (size_t j = 0; j < kRun / 4; j += lanes)
        groups -= rounded_up(load<F>(bytes_at(groups_ + i / 4 + j)), inverse_unit, rounding) >= 1.0f;
    }
    const auto total = [](auto v) { return uint32_t(fold<int(lanes) / 2>(v, [](auto a, auto b) { return a + b; })); };
    return bitmap_bits(length_, total(groups)) + 2 * (total(exponents) - kExponentOfZero * uint32_t(padded_));
  }

  // Replaces the sizes by symbols, and marks those with a magnitude.
  template <class Source>
  void quantize(Source x, float unit, float* out) {
    const float inverse_unit = 1 / unit, rounding = rounding_;
    for (size_t i = 0, end = padded_; i < end; i += kGroup) {
      x.template prefetch<Cache::second>(kBlock + kBlock / 2 + i / 2);
      uint32_t marks = 0;
#pragma GCC unroll 8
      for (size_t j = 0; j < kGroup; j += lanes) {
        const F value = x.template at<F>(i + j), total = owed<F>(x, i + j);
        const S magnitude = converted<S>(rounded_up(sizes_at(i + j), inverse_unit, rounding));
        const U is_sent = as<U>(magnitude > 0), size = as<U>(value_of(converted<F>(magnitude), unit));
        const F decoded = as<F>(U((size | (as<U>(value) & 0x80000000u)) & is_sent));
        x.lose(i + j, F(total - decoded));
        if (out) store_floats(out + i + j, decoded);
        store(bytes_at(sizes_ + i + j), U(as<U>(S(magnitude + magnitude)) | as<U>(value) >> 31));
        marks |= Isa::signs(is_sent) << j;
      }
      marks_[i / kGroup] = marks;
    }
  }

  void write(float unit) {
    BitWriter writer(record_, 32);
    store(record_, as<uint32_t>(unit) | (write_bitmap(writer) ? kGrouped : 0));
    uint32_t* const symbols = sizes_;
    for (size_t count = compact<Isa>(symbols, padded_, marks_, 0); count;) {
      uint32_t lowest[kBlock / kGroup];
      for (size_t i = 0; i < count; i += kGroup) {
        uint32_t low = 0, more = 0;
#pragma GCC unroll 8
        for (size_t j = 0; j < kGroup; j += lanes) {
          const U symbol = load<U>(bytes_at(symbols + i + j));
          low |= Isa::signs(U(symbol << 31)) << j, more |= Isa::signs(U(3 - symbol)) << j;
        }
        lowest[i / kGroup] = low, marks_[i / kGroup] = more;
      }
      writer.append(bytes_at(lowest), uint32_t(count));
      writer.append(bytes_at(marks_), uint32_t(count));
      count = compact<Isa>(symbols, count, marks_, 1);
    }
  }

  // Writes the bitmap, and returns true if it is in the grouped form.
  bool write_bitmap(BitWriter& writer) const {
    uint16_t flags[kBlock / kRun + 1] = {};
    uint32_t groups = 0;
    for (size_t i = 0; i < padded_ / kRun; ++i) {
      flags[i] = nonzero_nibbles(load<uint64_t>(bytes_at(marks_ + 2 * i)));
      groups += uint32_t(__builtin_popcount(flags[i]));
    }
    if (bitmap_bits(length_, groups) == length_) return writer.append(bytes_at(marks_), length_), false;
    writer.append(bytes_at(flags), (length_ + 3) / 4);
    for (size_t i = 0; i < padded_ / kGroup; ++i) {
      const uint32_t of_word = flags[i / 2] >> i % 2 * 8 & 0xff;
      writer.append_word(compress_nibbles(marks_[i], of_word), 4 * ones_of<8>(of_word));
    }
    return true;
  }

  uint32_t length_ = 0;
  size_t padded_ = 0;
  alignas(64) uint32_t sizes_[kBlock + kGroup];  // They are floats at first, and then symbols.
  alignas(64) float groups_[kBlock / 4];
  uint32_t marks_[kBlock / kGroup + 1] = {};
  std::byte record_[4 * EliasLayout::kMostWords + 8];
};

template <class Isa>
void encode(const EliasLayout& layout, const float* in, float* residual, std::byte* payload, const FeedbackRule& rule,
            float* decoded) {
  Encoder<Isa> encoder(rounding_for(layout.words));
  Bound<Isa> bound(rule, in, residual, layout.count, kBlock);
  const auto encode_block = [&](const float* x, float* lost, uint32_t length, float* out) {
    const uint32_t words = layout.words_for(length);
    if (!residual)
      encoder.encode(Plain{x}, length, words, payload, out);
    else if (rule.feed != 1)
      encoder.encode(PartialFeedbackSource{{x, lost}, rule.feed}, length, words, payload, out);
    else
      encoder.encode(FeedbackSource{x, lost}, length, words, payload, out);
    payload += 4 * words;
  };
  const size_t whole = layout.count / kBlock * kBlock;
  for (size_t i = 0; i < whole; i += kBlock) {
    bound.reach(i + kBlock);
    encode_block(in + i, residual ? residual + i : nullptr, kBlock, decoded ? decoded + i : nullptr);
  }
  const uint32_t length = uint32_t(layout.count - whole);
  if (length == 0) return;
  bound.reach(layout.count);
  const auto pad = [&](float* to, const float* from) {
    memcpy(to, from, length * 4);
    memset(to + length, 0, (kRun - length % kRun) % kRun * 4);
  };
  float values[kBlock], lost[kBlock];
  pad(values, in + whole);
  if (residual) pad(lost, residual + whole);
  encode_block(values, lost, length, values);
  if (decoded) memcpy(decoded + whole, values, length * 4);
  if (residual) memcpy(residual + whole, lost, length * 4);
}

}  // namespace elias
}  // namespace
}  // namespace pycoll::kernels

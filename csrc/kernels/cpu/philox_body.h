// Philox of philox.h, a block in each lane, over one instruction set, Isa.
#pragma once
#include "kernels/cpu/vector.h"
#include "kernels/philox.h"
#include "kernels/quantize.h"

// gcc otherwise reorders the rounds' steps, which lengthens their dependency chains and costs a fifth of the speed.
#if __has_cpp_attribute(gnu::optimize)
#define PYCOLL_KEEP_ORDER [[gnu::optimize("no-tree-reassoc", "no-tree-ter"), gnu::flatten]]
#else
#define PYCOLL_KEEP_ORDER
#endif

namespace pycoll::kernels {
namespace {

// A generator of the random words of successive elements, from how.index on. They are generated in batches of several
// vectors, because each round of one vector waits for a multiplication.
template <class Isa>
class PhiloxWords {
 public:
  static constexpr size_t kVectors = 4, kBatch = kVectors * Isa::width;

  explicit PhiloxWords(const Quantizer& quantizer)
      : step_(uint32_t(quantizer.step)),
        stream_(quantizer.stream),
        block_(quantizer.index / kBatch * (kBatch / 4)),
        taken_(quantizer.index % kBatch) {
    for (uint32_t round = 0; round < kRounds; ++round)
      for (int i = 0; i < 2; ++i)
        keys_[round][i] = splat<Words>(uint32_t(quantizer.seed >> 32 * i) + round * kPhiloxWeyl[i]);
  }

  // Returns the next `count` words, at most kMostBlock, which are valid until the next call. Calls before_batch(i) with
  // i = 0, kBatch, ... for each batch that it generates.
  const uint32_t* take(size_t count, auto before_batch) {
    if (const size_t used = taken_ / kBatch * kBatch) {
      if (used < filled_) memcpy(words_, words_ + used, kBatch * sizeof(uint32_t));
      taken_ -= used, filled_ -= used;
    }
    taken_ += count;
    for (size_t i = 0; filled_ < taken_; i += kBatch, filled_ += kBatch, block_ += kBatch / 4) {
      before_batch(i);
      generate(reinterpret_cast<std::byte*>(words_ + filled_), std::make_index_sequence<kBlocks>());
    }
    return words_ + taken_ - count;
  }

 private:
  using Words = Vector<uint32_t, Isa::width>;
  using Wide = Vector<uint64_t, Isa::width>;
  static constexpr size_t kRounds = 10, kBlocks = Isa::width / 4;

  // Picks, in every four lanes, these elements of the eight that a and b have there. x86 has such shuffles only for
  // floats.
  template <size_t... from>
  static Words pick(auto a, auto b) {
    return [&]<size_t... lane>(std::index_sequence<lane...>) {
      using F = Vector<float, Isa::width>;
      constexpr size_t first[] = {(from / 4 * kBlocks + from % 4)...};
      return as<Words>(__builtin_shufflevector(as<F>(a), as<F>(b), (lane / 4 * 4 + first[lane % 4])...));
    }(std::make_index_sequence<kBlocks>());
  }

  // The high and low words of a product. The middle two of every four lanes come out swapped. Words 2 and 3 are kept in
  // that order, so no round undoes it.
  struct Product {
    Words high, low;
    Product(Words x, uint32_t factor) {
      const Wide even = Isa::multiply_low(as<Wide>(x), splat<Wide>(factor));
      const Wide odd = Isa::multiply_low(Wide(as<Wide>(x) >> 32), splat<Wide>(factor));
      high = pick<1, 3, 5, 7>(even, odd), low = pick<0, 2, 4, 6>(even, odd);
    }
  };

  // Generates one batch. Batches are aligned, so their blocks differ only in the first word of the counter, and the
  // vectors share half of the first two rounds. Blocks are assigned to lanes so that transposing every four lanes puts
  // the words in order.
  template <size_t... lane>
  PYCOLL_KEEP_ORDER void generate(std::byte* to, std::index_sequence<lane...>) const {
    Words c0[kVectors], c1[kVectors], c2[kVectors], c3[kVectors];
#pragma GCC unroll 4
    for (size_t v = 0; v < kVectors; ++v) {
      c0[v] = Words{uint32_t(v * kBlocks + lane % 4 * kBlocks / 4 + lane / 4)...} + uint32_t(block_);
      c1[v] = splat<Words>(uint32_t(block_ >> 32)), c2[v] = splat<Words>(step_), c3[v] = splat<Words>(stream_);
    }
#pragma GCC unroll 10
    for (size_t round = 0; round < kRounds; ++round) {
#pragma GCC unroll 4
      for (size_t v = 0; v < kVectors; ++v) {
        const Product a(c0[v], kPhiloxFactor[0]), b(c2[v], kPhiloxFactor[1]);
        c0[v] = b.high ^ (c1[v] ^ keys_[round][0]);
        c2[v] = a.high ^ (c3[v] ^ keys_[round][1]);
        c1[v] = b.low, c3[v] = a.low;
      }
    }
#pragma GCC unroll 4
    for (size_t v = 0; v < kVectors; ++v, to += 4 * Isa::width) {
      const Words front01 = pick<0, 4, 1, 5>(c0[v], c1[v]), front23 = pick<2, 6, 3, 7>(c0[v], c1[v]);
      const Words back02 = pick<0, 4, 1, 5>(c2[v], c3[v]), back13 = pick<2, 6, 3, 7>(c2[v], c3[v]);
      store(to, pick<0, 1, 4, 5>(front01, back02));
      store(to + Isa::width, pick<2, 3, 4, 5>(front01, back13));
      store(to + 2 * Isa::width, pick<0, 1, 6, 7>(front23, back02));
      store(to + 3 * Isa::width, pick<2, 3, 6, 7>(front23, back13));
    }
  }

  Words keys_[kRounds][2];
  uint32_t words_[kMostBlock + kBatch];
  const uint32_t step_, stream_;
  uint64_t block_;  // the first block of the next batch
  size_t taken_, filled_ = 0;
};

}  // namespace
}  // namespace pycoll::kernels

#include "kernels/lossless.h"

#include <algorithm>
#include <bit>
#include <cassert>
#include <cstring>
#include <memory>

#include "kernels/checksum.h"
#include "kernels/lossless_exponents.h"
#include "kernels/lossless_plane.h"

namespace pycoll::kernels::lossless {
namespace {

constexpr size_t kWidest = 8;
constexpr size_t kShortest = 256;  // Headers outweigh the saving of a shorter block.

constexpr uint8_t kPadded = 128;  // It is added to the width of a block that has a fixed length.

// A block's header. The bytes before the first element and behind the last whole group are stored.
struct BlockLayout {
  uint8_t width = 0;   // An element has 2, 4 or 8 bytes; 0 means that the whole block is stored.
  uint8_t offset = 0;  // The first element begins here, since an array may lie anywhere in a pickle.
  uint8_t sparse = 0;  // A plane with a bit for each element comes first, and the others omit the zero elements.

  size_t groups_in(size_t bytes) const { return (bytes - offset) / width / kGroup; }
};

struct alignas(kGroup) Workspace {
  uint8_t planes[kBlock + kWidest * kGroup];
  uint8_t scratch[2 * kPlaneRoom];
  uint8_t nonzero[kBlock + kWidest * kGroup];
  uint8_t mask[kBlock / 16 + kGroup];

  static Workspace& of_thread() {
    thread_local const auto own = std::make_unique<Workspace>();
    return *own;
  }
  uint8_t* plane(size_t index, size_t groups) { return planes + index * (groups + 1) * kGroup; }
};

size_t groups_for(size_t count) {
  return (count + kGroup - 1) / kGroup;
}

// Guesses the width and offset of a block's elements. Transports carry bytes without a type. But the top bytes of
// neighbouring floats are similar apart from the sign, so a sample shows where they are and how far apart. A wrong
// guess only makes the output longer.
BlockLayout infer_layout(const uint8_t* block, size_t bytes) {
  constexpr size_t kSamples = 64, kSampleBytes = 32;
  const auto sample = [&](size_t i) { return block + i * ((bytes - kSampleBytes) / kWidest) / kSamples * kWidest; };
  const auto are_similar = [](uint8_t a, uint8_t b) { return uint8_t((a != 0) & (uint8_t((a - b + 8) & 127) <= 16)); };
  uint8_t similar[kWidest]{}, zeros[kWidest]{};
  for (size_t i = 0; i < kSamples; ++i)
    for (size_t byte = 0; byte < kWidest; ++byte) {
      const uint8_t* const at = sample(i) + byte;
      similar[byte] += are_similar(at[0] & 127, at[kWidest]);
      zeros[byte] += at[0] == 0;
    }
  const uint8_t* const most = std::ranges::max_element(similar);
  if (*most < kSamples / 3 && std::ranges::max(zeros) < kSamples / 8) return {};
  const auto is_top = [&](size_t byte) { return 5 * similar[byte % kWidest] + 10 >= 3 * *most; };
  const size_t top = is_top(kWidest - 1) ? kWidest - 1 : size_t(most - similar);
  const size_t width = !is_top(top + 4) ? 8 : *most > 8 && is_top(top + 2) && is_top(top + 6) ? 2 : 4;
  const size_t offset = (top + 1) % width;

  // Long runs of zeros are cheaper as whole groups, so only a zero beside a nonzero element counts.
  size_t edges = 0;
  for (size_t i = 0; i < kSamples; ++i) {
    const auto is_zero = [&](size_t element) {
      uint64_t word;
      std::memcpy(&word, sample(i) + offset + element * width, sizeof word);
      return word << 8 * (kWidest - width) == 0;
    };
    edges += is_zero(0) != is_zero(1) || is_zero(1) != is_zero(2);
  }
  const bool is_mostly_zero = zeros[top] > kSamples * 7 / 8;
  return {uint8_t(width), uint8_t(offset), edges > (is_mostly_zero ? 0 : kSamples / 6)};
}

// Copies the nonzero elements, marks them in `mask`, and returns their number.
template <class Word>
size_t drop_zeros(const uint8_t* elements, size_t count, uint8_t* mask, uint8_t* nonzero) {
  size_t kept = 0;
  for (size_t byte = 0; byte < count / 8; ++byte) {
    unsigned bits = 0;
    for (size_t bit = 0; bit < 8; ++bit, elements += sizeof(Word)) {
      Word word;
      std::memcpy(&word, elements, sizeof word);
      std::memcpy(nonzero + kept * sizeof word, &word, sizeof word);
      bits |= unsigned(word != 0) << bit;
      kept += word != 0;
    }
    mask[byte] = uint8_t(bits);
  }
  return kept;
}

uint64_t mask_of_group(const uint8_t* mask, size_t group) {
  uint64_t bits;
  std::memcpy(&bits, mask + group * sizeof bits, sizeof bits);
  return bits;
}

template <size_t width>
void restore_zeros(const uint8_t* nonzero, const uint8_t* mask, size_t groups, uint8_t* elements) {
  std::fill_n(elements, groups * kGroup * width, 0);
  for (size_t group = 0; group < groups; ++group)
    for (uint64_t bits = mask_of_group(mask, group); bits; bits &= bits - 1, nonzero += width)
      std::memcpy(elements + (group * kGroup + size_t(std::countr_zero(bits))) * width, nonzero, width);
}

uint8_t* encode_dense(const uint8_t* elements, size_t width, size_t groups, uint8_t* out) {
  Workspace& space = Workspace::of_thread();
  uint8_t* planes[kWidest]{};
  for (size_t i = 0; i < width; ++i) planes[i] = space.plane(i, groups);
  table().split(elements, width, groups, planes);
  for (size_t i = 0; i < width; ++i) out = encode_plane(planes[i], groups, out, space.scratch);
  return out;
}

void decode_dense(Reader& in, size_t width, size_t groups, uint8_t* elements) {
  const uint8_t* planes[kWidest]{};
  for (size_t i = 0; i < width; ++i) planes[i] = decode_plane(in, groups, Workspace::of_thread().plane(i, groups));
  table().merge(planes, width, groups, elements);
}

// The padding of the last groups is cleared, since the workspace holds data that were meant for other peers.
uint8_t* encode_sparse(const uint8_t* elements, size_t width, size_t groups, uint8_t* out) {
  Workspace& space = Workspace::of_thread();
  const auto drop = width == 2 ? drop_zeros<uint16_t> : width == 4 ? drop_zeros<uint32_t> : drop_zeros<uint64_t>;
  const size_t count = groups * kGroup, kept = drop(elements, count, space.mask, space.nonzero);
  std::fill_n(space.mask + count / 8, kGroup, 0);
  std::fill_n(space.nonzero + kept * width, kGroup * width, 0);
  out = encode_plane(space.mask, groups_for(count / 8), out, space.scratch);
  return encode_dense(space.nonzero, width, groups_for(kept), out);
}

void decode_sparse(Reader& in, size_t width, size_t groups, uint8_t* elements) {
  Workspace& space = Workspace::of_thread();
  const uint8_t* const mask = decode_plane(in, groups_for(groups * kGroup / 8), space.mask);
  size_t kept = 0;
  for (size_t group = 0; group < groups; ++group) kept += size_t(std::popcount(mask_of_group(mask, group)));
  decode_dense(in, width, groups_for(kept), space.nonzero);
  const auto restore = width == 2 ? restore_zeros<2> : width == 4 ? restore_zeros<4> : restore_zeros<8>;
  restore(space.nonzero, mask, groups, elements);
}

// Returns null if the exponents do not fit. The other planes are stored.
uint8_t* encode_padded(const uint8_t* elements, size_t width, size_t groups, uint8_t* out) {
  uint8_t* planes[kWidest]{};
  for (size_t i = 0; i + 1 < width; ++i, out += groups * kGroup) planes[i] = out;
  planes[width - 1] = Workspace::of_thread().planes;
  table().split(elements, width, groups, planes);
  return encode_exponents(planes[width - 1], groups, out);
}

void decode_padded(Reader& in, size_t width, size_t groups, uint8_t* elements) {
  const uint8_t* planes[kWidest]{};
  for (size_t i = 0; i + 1 < width; ++i) planes[i] = in.take(groups * kGroup);
  planes[width - 1] = decode_exponents(in, groups, Workspace::of_thread().planes);
  table().merge(planes, width, groups, elements);
}

// Writes what follows the header and returns its end, or null if the block is better stored.
uint8_t* encode_block(const uint8_t* block, size_t bytes, BlockLayout layout, uint8_t* out) {
  if (!layout.width) return nullptr;
  const size_t groups = layout.groups_in(bytes);
  const uint8_t* const elements = block + layout.offset;
  uint8_t* end = std::copy(block, elements, out);
  end = (layout.sparse ? encode_sparse : encode_dense)(elements, layout.width, groups, end);
  end = std::copy(elements + groups * kGroup * layout.width, block + bytes, end);
  return end < out + bytes ? end : nullptr;
}

void decode_block(Reader& in, uint8_t* block, size_t bytes) {
  const uint8_t first = *in.take(1);
  const BlockLayout layout{uint8_t(first & ~kPadded), *in.take(1), *in.take(1)};
  size_t done = 0;
  if (const size_t width = layout.width) {
    if ((width != 2 && width != 4 && width != 8) || layout.offset >= std::min(width, bytes)) throw Damaged();
    const size_t groups = layout.groups_in(bytes);
    uint8_t* const elements = std::copy_n(in.take(layout.offset), layout.offset, block);
    (first & kPadded ? decode_padded : layout.sparse ? decode_sparse : decode_dense)(in, width, groups, elements);
    done = layout.offset + groups * kGroup * width;
  }
  std::copy_n(in.take(bytes - done), bytes - done, block + done);
}

// Returns a checksum that also covers the original size, which a block of zeros would not otherwise show.
uint32_t checksum_of(ConstBytes blocks, size_t original_size) {
  return checksum(blocks) + uint32_t(original_size);
}

// Puts the checksum in front of the blocks, and returns the size of both.
size_t seal(std::byte* out, const uint8_t* end, size_t original_size) {
  const ConstBytes blocks(out + sizeof(uint32_t), reinterpret_cast<const std::byte*>(end));
  const uint32_t sum = checksum_of(blocks, original_size);
  std::memcpy(out, &sum, sizeof sum);
  return sizeof sum + blocks.size();
}

}  // namespace

size_t compress(ConstBytes in, std::byte* out) {
  uint8_t* const begin = reinterpret_cast<uint8_t*>(out) + sizeof(uint32_t);
  uint8_t* end = begin;
  for (size_t at = 0; at < in.size(); at += kBlock) {
    const auto* const block = reinterpret_cast<const uint8_t*>(in.data()) + at;
    const size_t bytes = std::min(kBlock, in.size() - at);
    BlockLayout layout = bytes < kShortest ? BlockLayout() : infer_layout(block, bytes);
    uint8_t* const coded = encode_block(block, bytes, layout, end + sizeof layout);
    if (!coded && bytes == in.size()) return 0;
    if (!coded) layout = {};
    std::memcpy(end, &layout, sizeof layout);
    end = coded ? coded : std::copy_n(block, bytes, end + sizeof layout);
  }
  const size_t size = sizeof(uint32_t) + size_t(end - begin);
  return size < in.size() - in.size() / 32 ? seal(out, end, in.size()) : 0;
}

size_t padded_size(size_t bytes, DType dtype) {
  const size_t groups = bytes / size_of(dtype) / kGroup;
  return sizeof(uint32_t) + sizeof(BlockLayout) + bytes - groups * kGroup + exponents_size(groups);
}

size_t compress_padded(ConstBytes in, DType dtype, std::byte* out) {
  assert(can_pad(dtype) && in.size() <= kBlock);
  const auto* const block = reinterpret_cast<const uint8_t*>(in.data());
  const size_t width = size_of(dtype), groups = in.size() / width / kGroup;
  const BlockLayout layout{uint8_t(width | kPadded)};
  uint8_t* const begin = reinterpret_cast<uint8_t*>(out) + sizeof(uint32_t);
  std::memcpy(begin, &layout, sizeof layout);
  uint8_t* const end = encode_padded(block, width, groups, begin + sizeof layout);
  return end ? seal(out, std::copy(block + groups * kGroup * width, block + in.size(), end), in.size()) : 0;
}

bool decompress(ConstBytes in, Bytes out) try {
  const auto* const begin = reinterpret_cast<const uint8_t*>(in.data());
  Reader reader{begin, begin + in.size()};
  uint32_t sum;
  std::memcpy(&sum, reader.take(sizeof sum), sizeof sum);
  if (sum != checksum_of(in.subspan(sizeof sum), out.size())) return false;
  for (size_t at = 0; at < out.size(); at += kBlock)
    decode_block(reader, reinterpret_cast<uint8_t*>(out.data()) + at, std::min(kBlock, out.size() - at));
  return reader.at == reader.end;
} catch (const Damaged&) {
  return false;
}

}  // namespace pycoll::kernels::lossless

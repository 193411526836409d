#include "codec/codec_cuda.h"

#include <bit>
#include <vector>

#include "codec/blocks.h"
#include "codec/elias.h"
#include "codec/randomk.h"
#include "codec/sparse.h"
#include "codec/tiles.h"
#include "codec/topk.h"
#include "core/error.h"
#include "kernels/device/elias_cuda.h"
#include "kernels/device/tiles_cuda.h"
#include "kernels/quantize.h"

namespace pycoll::codec::cuda {
namespace {

namespace device = kernels::cuda;
using device::Store;
using kernels::Grid;

// In the order of ValueFormat, from int8 on.
constexpr Grid kGrids[] = {Grid::int8, Grid::int4, Grid::e4m3, Grid::e5m2, Grid::bit};

bool has_blocks(ValueFormat format) {
  return format >= ValueFormat::int8;
}
Grid grid_of(ValueFormat format) {
  return kGrids[int(format) - int(ValueFormat::int8)];
}

kernels::Header words_of(const WireHeader& header) {
  static_assert(sizeof(WireHeader) == sizeof(kernels::Header));
  return std::bit_cast<kernels::Header>(header);
}

kernels::Quantizer quantizer_of(const Blocks& blocks) {
  return {.grid = grid_of(blocks.format), .block = blocks.block, .stochastic = blocks.stochastic, .seed = blocks.seed};
}

// Returns the header without its checksum.
WireHeader header_for(const Dense& codec, size_t count) {
  const Blocks blocks = codec.parameters();
  return {.codec = uint8_t(codec.id()),
          .format = uint8_t(blocks.format),
          .count = count,
          .bytes = codec.most_bytes(count) - sizeof(WireHeader),
          .parameter = has_blocks(blocks.format) ? blocks.block : 0};
}

device::DenseWire wire_of(const Dense& codec, size_t count, Bytes wire) {
  return {wire.data(), words_of(header_for(codec, count)), count};
}

size_t encode_dense(const Dense& codec, std::span<const float> in, float* residual, const EncodeContext& moment,
                    Bytes wire, Stream stream) {
  const Blocks blocks = codec.parameters();
  const device::DenseWire to = wire_of(codec, in.size(), wire);
  if (has_blocks(blocks.format)) {
    kernels::Quantizer quantizer = quantizer_of(blocks);
    quantizer.step = moment.step, quantizer.index = moment.index, quantizer.stream = moment.stream;
    device::quantize(quantizer, to, in.data(), residual, stream);
  } else {
    device::narrow(blocks.format, to, in.data(), residual, stream);
  }
  return codec.most_bytes(in.size());
}

struct Sparse {
  CodecId id;
  ValueFormat format;
  size_t entries;
};

device::SparseWire sparse_wire(const Sparse& sparse, std::span<const float> in, float* residual, Bytes wire) {
  return {.in = in.data(),
          .residual = residual,
          .count = in.size(),
          .entries = sparse.entries,
          .format = sparse.format,
          .sparse = words_of({.codec = uint8_t(sparse.id), .format = uint8_t(sparse.format), .count = in.size()}),
          .dense = words_of({.codec = uint8_t(CodecId::identity), .count = in.size()}),
          .wire = wire.data()};
}

// --- Decoding.

void decode_dense(Store store, std::span<float> out, const WireHeader& header, ConstBytes payload, Stream stream) {
  const auto format = ValueFormat(header.format);
  if (has_blocks(format)) {
    device::dequantize(store, out.data(), {grid_of(format), header.parameter, payload.data(), out.size()}, stream);
  } else {
    device::widen(store, out.data(), {format, const_cast<std::byte*>(payload.data()), out.size()}, stream);
  }
}

const std::string kSource = "given to decode";

// Raises what the CPU finds wrong with a copy of the wire, so that messages are the same.
[[noreturn]] void refuse(ConstBytes wire, size_t count, const std::string& source, Stream stream) {
  std::vector<std::byte> copy(wire.size());
  device::read(copy.data(), wire.data(), copy.size(), stream);
  codec::check(copy, count, source);
  std::vector<float> discarded(count);
  codec::decode_into(discarded, copy, source);
  throw DeviceError("cuda: the device finds fault with a payload in which the CPU finds none");
}

bool is_sparse(const WireHeader& header) {
  return CodecId(header.codec) == CodecId::topk || CodecId(header.codec) == CodecId::randomk;
}

bool is_elias(const WireHeader& header) {
  return CodecId(header.codec) == CodecId::elias;
}

size_t scales_of(const WireHeader& header) {
  if (is_tiled(header) || is_elias(header)) return 0;  // Their scales lie in their records.
  return has_blocks(ValueFormat(header.format)) ? (header.count + header.parameter - 1) / header.parameter : 0;
}

device::SparseFrom sparse_of(const WireHeader& header, ConstBytes payload) {
  return {payload.data(), header.count, header.parameter, ValueFormat(header.format)};
}

// Whether a sparse payload has the length that its header implies, which check_header() does not test.
bool has_valid_length(const WireHeader& header) {
  const auto format = ValueFormat(header.format);
  if (!is_value_format(format) || header.parameter > header.count || header.count >> 32) return false;
  return header.bytes == (CodecId(header.codec) == CodecId::topk
                              ? kernels::SparseLayout(header.count, header.parameter, format).bytes
                              : random_bytes(format, header.parameter));
}

// Validates a wire on the device as codec::check() does, and returns its header.
WireHeader checked(ConstBytes wire, size_t count, const std::string& source, Stream stream) {
  const WireHeader header = header_of(wire, stream);
  check_header(header, wire.size(), count, source);
  if (is_sparse(header) && !has_valid_length(header)) refuse(wire, count, source, stream);
  const ConstBytes payload = payload_of(header, wire);
  const device::PayloadCheckResult found =
      CodecId(header.codec) == CodecId::topk
          ? device::check_topk(sparse_of(header, payload), stream)
          : device::check(payload.data(), payload.size(), is_sparse(header) ? 0 : scales_of(header), stream);
  if (found.faults || check_of(header, found.checksum) != header.check) refuse(wire, count, source, stream);
  if (is_tiled(header) && device::has_faulty_tile(tile_layout(header, source), payload.data(), stream))
    refuse(wire, count, source, stream);
  if (is_elias(header) && device::has_faulty_record(elias_layout(header, source), payload.data(), stream))
    refuse(wire, count, source, stream);
  return header;
}

}  // namespace

std::optional<size_t> encode(const Codec& codec, std::span<const float> in, float* residual,
                             const EncodeContext& moment, Bytes wire, Stream stream) {
  const size_t most = codec.most_bytes(in.size());
  if (const auto* dense = dynamic_cast<const Dense*>(&codec))
    return encode_dense(*dense, in, residual, moment, wire, stream);
  if (const auto* tiled = dynamic_cast<const Tiled*>(&codec)) {
    const device::DenseWire to{wire.data(), words_of(tiled->header(in.size())), in.size()};
    device::encode_tiles(tiled->layout(in.size()), to, in.data(), residual, stream);
    return most;
  }
  if (const auto* elias = dynamic_cast<const Elias*>(&codec)) {
    const device::DenseWire to{wire.data(), words_of(elias->header(in.size())), in.size()};
    device::encode_elias(elias->layout(in.size()), to, in.data(), residual, stream);
    return most;
  }
  if (const auto* topk = dynamic_cast<const TopK*>(&codec)) {
    const Sparse sparse{topk->id(), topk->format(), topk->entries(in.size())};
    const auto choice = topk->exact() ? kernels::Choice::exact : kernels::Choice::near;
    device::encode_topk(sparse_wire(sparse, in, residual, wire), choice, stream);
    return topk->exact() ? std::optional(most) : std::nullopt;
  }
  const auto* random = dynamic_cast<const RandomK*>(&codec);
  PYCOLL_CHECK(random, "encode: ", codec.describe(), " has no kernels for CUDA");
  const Sparse sparse{random->id(), random->format(), random->entries(in.size())};
  device::encode_random(sparse_wire(sparse, in, residual, wire), random->seed(), moment.step, stream);
  return most;
}

WireHeader header_of(ConstBytes wire, Stream stream) {
  WireHeader header;
  PYCOLL_CHECK_AS(TransportError, wire.size() >= sizeof(header), "payload ", kSource, ": cut off in the header, ",
                  wire.size(), " of ", sizeof(header), " bytes");
  device::read(&header, wire.data(), sizeof(header), stream);
  return header;
}

size_t check(ConstBytes wire, Stream stream) {
  return checked(wire, header_of(wire, stream).count, kSource, stream).count;
}

void decode(Store store, std::span<float> out, ConstBytes wire, const std::string& source, Stream stream) {
  const WireHeader header = checked(wire, out.size(), source, stream);
  const ConstBytes payload = payload_of(header, wire);
  switch (CodecId(header.codec)) {
    case CodecId::topk: return device::decode_topk(store, out.data(), sparse_of(header, payload), stream);
    case CodecId::randomk: return device::decode_random(store, out.data(), sparse_of(header, payload), stream);
    case CodecId::int2:
    case CodecId::tiles:
      return device::decode_tiles(store, tile_layout(header, source), out.data(), payload.data(), stream);
    case CodecId::elias:
      return device::decode_elias(store, elias_layout(header, source), out.data(), payload.data(), stream);
    default: return decode_dense(store, out, header, payload, stream);
  }
}

void decode_into(std::span<float> out, ConstBytes wire, Stream stream) {
  decode(Store::into, out, wire, kSource, stream);
}

void decode_add(std::span<float> acc, ConstBytes wire, Stream stream) {
  decode(Store::add, acc, wire, kSource, stream);
}

}  // namespace pycoll::codec::cuda

#include "codec/payloads.h"

#include <optional>

#include "codec/cast.h"
#include "codec/chunk_codecs.h"
#include "codec/device_codec.h"
#include "codec/entries.h"
#include "codec/floats.h"
#include "core/codec_threads.h"
#include "core/copy.h"
#include "core/dry_run.h"
#include "kernels/reduce.h"
#include "kernels/zeros.h"

namespace pycoll::codec {
namespace {

using kernels::Chunk, kernels::Chunks, kernels::Store;

Chunk chunk_of(const Codec& codec, Range range, const std::byte* payload) {
  return {const_cast<std::byte*>(payload), range.begin, uint32_t(range.count), uint32_t(codec.entries(range.count))};
}

// Calls launch(chunks) for as many parts at a time as one kernel takes.
void in_batches(const Codec& codec, std::span<const Part> parts, auto&& launch) {
  for (auto part = parts.begin(); part != parts.end();) {
    Chunks chunks;
    for (; part != parts.end() && chunks.size < Chunks::kMost; ++part)
      if (part->range.count) chunks.push_back(chunk_of(codec, part->range, part->payload.data()));
    if (chunks.size) launch(chunks);
  }
}

Buffer floats_in(Scratch& scratch, size_t count) {
  return {scratch.get(count * sizeof(float)).data(), count, DType::f32, scratch.device()};
}

template <class Array>
Array elements_of(Array array, const Part& part) {
  return part.place.data ? Array(part.place) : array[part.range];
}

std::string from_rank(int source) {
  return concat("from rank ", source);
}

void decode_wire(Store store, Buffer to, ConstBytes wire, int source) {
  if (to.count == 0) return;
  const std::string from = from_rank(source);
  if (!to.device.is_host()) return device_codecs().decode(store, to, wire, from, current_stream());
  (store == Store::into ? decode_into : decode_add)({floats(to), to.count}, wire, from);
}

void add_own(Buffer sum, const kernels::ChunkCodec::Sum& what) {
  if (!what.residual) return kernels::add_widened(sum, what.own);
  const Buffer residual{reinterpret_cast<std::byte*>(what.residual), sum.count, DType::f32, sum.device};
  kernels::add_widened(residual, what.own);
  kernels::add_into(sum, residual, ReduceOp::sum);
  fill_with_zeros(residual);
}

bool is_quantizer(const Codec& codec) {
  return has_ranges(codec.id()) && !codec.properties().is_sparse;
}

WireReader quantized(ConstBytes wire, size_t count, int source) {
  const WireHeader header = check(wire, count, from_rank(source));
  PYCOLL_CHECK_AS(TransportError, has_ranges(CodecId(header.codec)), "payload ", from_rank(source), ": it is of codec ",
                  int(header.codec), ", wanted a quantizer's");
  return WireReader(wire);
}

// Sums one block of all terms, where a missing reader stands for `what.own`. Sums start from +0 and so are never -0,
// which means that terms of zeros can be skipped.
void sum_block(const kernels::ChunkCodec::Sum& what, std::span<const std::optional<WireReader>> terms, Range block) {
  alignas(64) float values[kernels::kMostBlock];
  const Buffer sum{reinterpret_cast<std::byte*>(values), block.count, DType::f32};
  float* const residual = what.residual ? what.residual + block.begin : nullptr;
  bool has_values = false;
  for (const auto& term : terms) {
    if (term ? term->is_zero(block)
             : kernels::is_zero(what.own[block].span()) && (!residual || kernels::is_zero(what.residual, block)))
      continue;
    if (!std::exchange(has_values, true)) fill_with_zeros(sum);
    term ? term->decode(Store::add, values, block) : add_own(sum, {sum, 1, what.own[block], residual});
  }
  has_values ? kernels::divide_into(what.out[block], sum, what.divisor) : kernels::clear(what.out[block]);
}

void sum_by_block(const kernels::ChunkCodec::Sum& what, std::span<const ConstBytes> payloads) {
  std::vector<std::optional<WireReader>> terms(payloads.size());
  for (size_t rank = 0; rank < payloads.size(); ++rank)
    if (!payloads[rank].empty()) terms[rank].emplace(quantized(payloads[rank], what.out.count, int(rank)));
  for_parallel_slices(what.out.count, [&](Range slice) {
    kernels::for_blocks(slice, [&](Range block) { sum_block(what, terms, block); });
  });
}

void weigh(Buffer residual, int weight) {
  kernels::for_runs_of_values(
      {0, residual.count},
      [&](Range block) { return residual.device.is_host() && kernels::is_zero(residual[block].span()); },
      [&](Range run) { kernels::scale_into(residual[run], residual[run], weight); }, [](Range) {});
}

}  // namespace

std::unique_ptr<kernels::ChunkCodec> Payloads::fused(const Codec& codec) {
  return on_device_ && !codec.properties().selects_globally ? chunk_codecs().find(codec, decoded_) : nullptr;
}

size_t Payloads::bytes(const Codec& codec, size_t count) {
  if (count == 0) return 0;
  if (!on_device_) return codec.most_bytes(count);
  const auto kernels = fused(codec);
  const size_t length =
      kernels ? kernels->payload_bytes(chunk_of(codec, {0, count}, nullptr)) : codec.most_bytes(count);
  return kernels::round_up(length, 16);
}

bool Payloads::takes_halves(const Codec& codec) {
  const auto kernels = fused(codec);
  return !on_device_ || (kernels && kernels->is_fused());
}

size_t Payloads::carried(const Codec& codec, ConstBytes payload, size_t count) const {
  if (count == 0 || !codec.properties().selects_globally) return count;
  if (on_device_) return codec.entries(count);
  const WireHeader header = header_of(payload);
  return CodecId(header.codec) == CodecId::identity ? count : header.parameter;
}

Buffer Payloads::wide(Buffer array) {
  return is_half(array.dtype) ? floats_in(sum_, array.count) : array;
}

void Payloads::for_each(size_t tasks, const std::function<void(Payloads&, size_t)>& body) {
  const size_t threads = on_device_ || tasks < 2 ? 1 : codec_threads();
  while (helpers_.size() + 1 < threads) helpers_.push_back(std::make_unique<Payloads>(nullptr));
  run_in_parallel(tasks, threads,
                  [&](size_t task, size_t thread) { body(thread ? *helpers_[thread - 1] : *this, task); });
}

size_t Payloads::batch_for(size_t segments) const {
  const size_t threads = on_device_ ? 1 : codec_threads();
  return threads == 1 ? 1 : std::clamp<size_t>(segments / 4, 1, 8 * threads);
}

void Payloads::for_parts(std::span<const Part> parts, const std::function<void(Payloads&, const Part&)>& body) {
  const auto run = [&](Payloads& own, size_t i) { parts[i].range.count ? body(own, parts[i]) : void(); };
  size_t elements = 0;
  for (const Part& part : parts) elements += part.range.count;
  if (elements >= kParallelSlice) return for_each(parts.size(), run);
  for (size_t i = 0; i < parts.size(); ++i) run(*this, i);
}

// The receiver knows only the longest that a wire can be, so a shorter one is padded.
void Payloads::encode_part(const Codec& codec, ConstBuffer in, Buffer residual, const EncodeContext& moment, Bytes wire,
                           Buffer decoded) {
  if (is_half(in.dtype)) {
    const Buffer widened = floats_in(sum_, in.count);
    kernels::convert_into(widened, in);
    in = widened;
  }
  if (on_device_) {
    fill_with_zeros({wire.data(), wire.size(), DType::u8, in.device});
    device_codecs().encode(codec, in, floats(residual), moment, wire, current_stream());
  } else if (!DryRun::skips(Task::encode, in.count)) {
    const Buffer values = wide(decoded);
    const std::span x(floats(in), in.count);
    const size_t bytes = decoded.data ? codec.round_trip(x, floats(residual), moment, wire, floats(values))
                                      : codec.encode(x, floats(residual), moment, wire);
    std::ranges::fill(wire.subspan(bytes), std::byte{0});
    kernels::convert_sparing_zeros(decoded, values);
  } else if (decoded.data) {
    DryRun::skips(Task::decode, in.count);
  }
  if (residual.data && codec.properties().selects_globally) drop_non_finite(residual);
}

void Payloads::encode(const Codec& codec, ConstBuffer in, Buffer residual, EncodeContext moment,
                      std::span<const Part> parts, int weight, Buffer decoded) {
  const auto kernels = fused(codec);
  moment.rule.share = 1 / float(weight);
  if (kernels) {
    const kernels::ChunkCodec::Encoding what{in,          floats(residual), moment.step, moment.index, moment.stream,
                                             moment.rule, float(weight)};
    in_batches(codec, parts, [&](const Chunks& to) { kernels->encode(what, to); });
  }
  if (!kernels || !kernels->is_fused())
    for_parts(parts, [&](Payloads& own, const Part& part) {
      const Buffer lost = residual.data ? residual[part.range] : Buffer{};
      const Buffer values = decoded.data ? elements_of(decoded, part) : Buffer{};
      const EncodeContext of_part{moment.step, moment.stream, moment.index + part.range.begin, moment.rule};
      if (!kernels) own.encode_part(codec, elements_of(in, part), lost, of_part, part.payload, values);
      if (lost.data && weight != 1) weigh(lost, weight);
    });
  if (on_device_ && decoded.data) decode(codec, decoded, parts);
}

void Payloads::decode(const Codec& codec, Buffer out, std::span<const Part> parts) {
  if (const auto kernels = fused(codec))
    return in_batches(codec, parts, [&](const Chunks& from) { kernels->decode(out, from); });
  for_parts(parts, [&](Payloads& own, const Part& part) {
    const Buffer result = elements_of(out, part), values = own.wide(result);
    decode_wire(Store::into, values, part.payload, part.source);
    kernels::convert_sparing_zeros(result, values);
  });
}

// The fused sum starts from +0, so it would lose the sign of -0 + -0.
void Payloads::add(const Codec& codec, Buffer sums, std::span<const Part> parts) {
  if (sums.count && fused(codec)) {
    const Buffer terms = floats_in(decoded_, sums.count);
    decode(codec, terms, parts);
    return kernels::add_into(sums, terms, ReduceOp::sum);
  }
  for_parts(parts,
            [&](Payloads&, const Part& part) { decode_wire(Store::add, sums[part.range], part.payload, part.source); });
}

void Payloads::sum(const Codec& codec, const kernels::ChunkCodec::Sum& what, std::span<const ConstBytes> payloads) {
  if (what.out.count == 0) return;
  if (!on_device_ && !DryRun::is_running() && is_quantizer(codec)) return sum_by_block(what, payloads);
  const auto kernels = fused(codec);
  const auto term = [&](ConstBytes payload) {
    return chunk_of(codec, {0, what.out.count}, payload.empty() ? nullptr : payload.data());
  };
  if (kernels && payloads.size() <= Chunks::kMost) {
    Chunks from;
    for (const ConstBytes payload : payloads) from.push_back(term(payload));
    return kernels->sum(what, from);
  }
  const Buffer sum = what.own.data ? floats_in(sum_, what.out.count) : wide(what.out);  // `own` may be `out`.
  fill_with_zeros(sum);
  for (size_t rank = 0; rank < payloads.size(); ++rank) {
    if (payloads[rank].empty()) {
      add_own(sum, what);
    } else if (!kernels) {
      decode_wire(Store::add, sum, payloads[rank], int(rank));
    } else {
      Chunks from{{term({}), term(payloads[rank])}, 2};
      while (from.size < Chunks::kMost && rank + 1 < payloads.size() && !payloads[rank + 1].empty())
        from.push_back(term(payloads[++rank]));
      kernels->sum({sum, 1, sum}, from);
    }
  }
  if (what.divisor != 1) kernels::divide(sum, what.divisor);
  kernels::convert_into(what.out, sum);
}

void Payloads::sum_pair(Buffer out, int divisor, Buffer own_values, ConstBytes own, const Part& other) {
  if (DryRun::skips(Task::decode_add, out.count)) return;
  const WireReader ours(own), theirs = quantized(other.payload, out.count, other.source);
  kernels::for_blocks({0, out.count}, [&](Range block) {
    if (!(theirs.is_zero(block) && ours.is_zero(block))) {
      theirs.decode(Store::add, floats(own_values[block]), block);
      kernels::divide_into(out[block], own_values[block], divisor);
    } else if (out.data != own_values.data) {
      kernels::clear(out[block]);
    }
  });
}

// On a device, an array is the bare payload of a cast.
void Payloads::sum_arrays(Buffer out, std::span<const ConstBuffer> terms, int divisor) {
  if (on_device_) {
    const DType dtype = terms.front().dtype;
    const ValueFormat half = dtype == DType::f16 ? ValueFormat::f16 : ValueFormat::bf16;
    std::vector<ConstBytes> payloads;
    for (const ConstBuffer& term : terms) payloads.push_back(term.span());
    // Many terms take several kernels, and the first would overwrite a later term that is also `out`.
    const Buffer first = terms.size() > Chunks::kMost ? floats_in(decoded_, out.count) : out;
    sum(*make_cast(is_half(dtype) ? half : ValueFormat::f32), {first, divisor}, payloads);
    return copy_into(out, first);
  }
  const Buffer total = floats_in(sum_, out.count);
  fill_with_zeros(total);
  for (const ConstBuffer& term : terms) kernels::add_widened(total, term);
  if (divisor != 1) kernels::divide(total, divisor);
  copy_into(out, total);
}

void Payloads::trim(size_t keep) {
  sum_.trim(keep);
  decoded_.trim(keep);
  for (const auto& helper : helpers_) helper->trim(keep);
}

}  // namespace pycoll::codec

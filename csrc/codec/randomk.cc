#include "codec/randomk.h"

#include <algorithm>
#include <cassert>
#include <cmath>
#include <cstring>
#include <functional>
#include <limits>
#include <memory>
#include <utility>

#include "codec/device_codec.h"
#include "codec/values.h"
#include "core/device_stream.h"
#include "core/dry_run.h"
#include "core/error.h"
#include "kernels/checksum.h"
#include "kernels/element.h"
#include "kernels/reduce.h"
#include "kernels/stratified.h"

namespace pycoll::codec {
namespace {

static_assert(sizeof(Draw) == kernels::StratifiedSample::kHeadBytes);

// Calls body(j, index) for an element of each of k strata, ascending.
template <class Body>
void for_each_index(Draw draw, size_t count, size_t k, Body body) {
  const kernels::StratifiedSample sample{draw.seed, draw.step, count, k};
  kernels::PhiloxBlock words;
  size_t begin = 0;
  for (size_t j = 0; j < k; ++j) {
    if (j % 4 == 0) words = sample.words(j / 4);
    const size_t end = sample.begin(j + 1);
    body(j, sample.choice(begin, end, words.word[j % 4]));
    begin = end;
  }
}

// residual += in.
void accumulate(float* residual, std::span<const float> in) {
  kernels::add_into({reinterpret_cast<std::byte*>(residual), in.size(), DType::f32},
                    {reinterpret_cast<const std::byte*>(in.data()), in.size(), DType::f32}, ReduceOp::sum);
}

template <class... Parts>
void want_of_random(const std::string& source, bool holds, const Parts&... what) {
  PYCOLL_CHECK_AS(TransportError, holds, "random payload ", source, ": ", what...);
}

// Validates a payload, and returns its values.
std::unique_ptr<float[]> checked_values(size_t count, const WireHeader& header, ConstBytes payload,
                                        const std::string& source) {
  const auto format = ValueFormat(header.format);
  const size_t k = header.parameter;
  want_of_random(source, CodecId(header.codec) == CodecId::randomk, "codec ", int(header.codec), " is another one");
  want_of_random(source, count == header.count, "holds ", header.count, " elements, wanted ", count);
  check_random_length(header, payload, source);
  std::unique_ptr<float[]> values(new float[k]);
  read_values(values.get(), format, payload.data() + sizeof(Draw), k);
  return values;
}

Draw draw_of(ConstBytes payload) {
  Draw draw;
  std::memcpy(&draw, payload.data(), sizeof(draw));
  return draw;
}

}  // namespace

size_t random_bytes(ValueFormat format, size_t k) {
  return sizeof(Draw) + values_bytes(format, k);
}

RandomK::RandomK(Sparsity sparsity, uint64_t seed, ValueFormat format)
    : sparsity_(sparsity), seed_(seed), format_(format) {
  sparsity.check("RandomK");
  PYCOLL_CHECK(is_value_format(format), "RandomK: values in format ", name_of(format),
               ", wanted f32, f16, bf16, int8 or int4");
}

std::string RandomK::describe() const {
  return concat("randomk ", sparsity_.describe(), " ", name_of(format_), " seed ", seed_);
}

size_t RandomK::most_bytes(size_t count) const {
  return sizeof(WireHeader) + std::min(sizeof(float) * count, random_bytes(format_, entries(count)));
}

size_t RandomK::encode(std::span<const float> in, float* residual, const EncodeContext& moment, Bytes wire) const {
  const size_t k = entries(in.size()), bytes = most_bytes(in.size()) - sizeof(WireHeader);
  const Draw draw{seed_, moment.step};
  const bool dense = bytes < random_bytes(format_, k);
  std::byte* const payload = wire.data() + sizeof(WireHeader);
  const std::unique_ptr<uint32_t[]> index(new uint32_t[k]);
  const std::unique_ptr<float[]> value(new float[k]);
  random_indices(draw.seed, draw.step, in.size(), k, index.get());
  if (residual) accumulate(residual, in);
  const float* const from = residual ? residual : in.data();
  for (size_t j = 0; j < k; ++j) value[j] = from[index[j]];
  if (dense) {
    std::memset(payload, 0, bytes);
    for (size_t j = 0; j < k; ++j) std::memcpy(payload + sizeof(float) * index[j], &value[j], sizeof(float));
    std::fill_n(value.get(), k, 0.0f);
  } else {
    std::memcpy(payload, &draw, sizeof(draw));
    write_values(payload + sizeof(draw), format_, value.get(), k);
    if (residual) subtract_values(value.get(), format_, payload + sizeof(draw), k);
  }
  for (size_t j = 0; residual && j < k; ++j) residual[index[j]] = value[j];
  return seal(wire,
              {.codec = uint8_t(dense ? CodecId::identity : id()),
               .format = uint8_t(dense ? ValueFormat::f32 : format_),
               .count = in.size(),
               .bytes = bytes,
               .parameter = dense ? 0 : uint32_t(k)},
              kernels::checksum({payload, bytes}));
}

void random_indices(uint64_t seed, uint64_t step, size_t count, size_t k, uint32_t* index) {
  assert(k <= count && count < (uint64_t(1) << 32));
  for_each_index({seed, step}, count, k, [=](size_t j, size_t i) { index[j] = uint32_t(i); });
}

void take_random(Draw draw, Buffer values, ConstBuffer in, Buffer residual) {
  if (DryRun::skips(Task::encode, in.count)) return;
  if (!in.device.is_host())
    return device_codecs().take_random(draw, values, in, residual, OnStream::current().handle());
  const std::span x(reinterpret_cast<const float*>(in.data), in.count);
  const std::span to(reinterpret_cast<float*>(values.data), values.count);
  const std::span kept(reinterpret_cast<float*>(residual.data), residual.data ? in.count : 0);
  const auto is_finite = [](float number) { return std::isfinite(number); };
  const bool poisoned = !std::all_of(x.begin(), x.end(), is_finite);
  for_each_index(draw, in.count, values.count,
                 [&](size_t j, size_t i) { to[j] = kept.empty() ? x[i] : std::exchange(kept[i], 0.0f); });
  if (!poisoned) return;
  std::fill(to.begin(), to.end(), std::numeric_limits<float>::quiet_NaN());
  std::replace_if(kept.begin(), kept.end(), std::not_fn(is_finite), 0.0f);
}

void put_random(Draw draw, Buffer out, ConstBuffer values) {
  if (DryRun::skips(Task::decode, out.count)) return;
  if (!out.device.is_host()) return device_codecs().put_random(draw, out, values, OnStream::current().handle());
  auto* const to = reinterpret_cast<float*>(out.data);
  const auto* const from = reinterpret_cast<const float*>(values.data);
  std::fill_n(to, out.count, 0.0f);
  for_each_index(draw, out.count, values.count, [&](size_t j, size_t i) { to[i] = from[j]; });
}

void check_random_length(const WireHeader& header, ConstBytes payload, const std::string& source) {
  const auto format = ValueFormat(header.format);
  const size_t k = header.parameter, count = header.count;
  want_of_random(source, is_value_format(format), "values in format ", name_of(format));
  want_of_random(source, k <= count && count < (uint64_t(1) << 32), k, " entries of ", count, " elements");
  want_of_random(source, header.bytes == payload.size() && payload.size() == random_bytes(format, k), payload.size(),
                 " bytes, header says ", header.bytes, ", wanted ", random_bytes(format, k), " for ", k, " entries");
}

void random_into(std::span<float> out, const WireHeader& header, ConstBytes payload, const std::string& source) {
  const auto values = checked_values(out.size(), header, payload, source);
  std::fill(out.begin(), out.end(), 0.0f);
  for_each_index(draw_of(payload), out.size(), header.parameter, [&](size_t j, size_t i) { out[i] = values[j]; });
}

void random_add(std::span<float> acc, const WireHeader& header, ConstBytes payload, const std::string& source) {
  const auto values = checked_values(acc.size(), header, payload, source);
  for_each_index(draw_of(payload), acc.size(), header.parameter,
                 [&](size_t j, size_t i) { acc[i] = kernels::canonical(acc[i] + values[j]); });
}

}  // namespace pycoll::codec

#include "codec/entries.h"

#include <algorithm>
#include <cmath>

#include "codec/device_codec.h"
#include "codec/floats.h"
#include "codec/sparse.h"
#include "core/device_stream.h"
#include "core/dry_run.h"

namespace pycoll::codec {

EntryList select(const TopK& codec, ConstBuffer in, Buffer residual, kernels::TopkState& state, Scratch& scratch) {
  const size_t k = codec.entries(in.count);
  EntryList chosen{std::vector<uint32_t>(k), std::vector<float>(k)};
  const auto choose = codec.exact() ? kernels::select_topk : kernels::select_near;
  const size_t found =
      choose(floats(in), floats(residual), in.count, k, state, {chosen.index.data(), chosen.value.data()}, scratch);
  chosen.index.resize(found);
  chosen.value.resize(found);
  return chosen;
}

EntryList sum_of_entries(const EntryList& a, const EntryList& b) {
  EntryList sum;
  sum.index.reserve(a.index.size() + b.index.size());
  sum.value.reserve(sum.index.capacity());
  for (size_t i = 0, j = 0; i < a.index.size() || j < b.index.size();) {
    const bool of_a = j == b.index.size() || (i < a.index.size() && a.index[i] <= b.index[j]);
    const uint32_t index = of_a ? a.index[i] : b.index[j];
    float value = of_a ? a.value[i++] : 0;
    if (j < b.index.size() && b.index[j] == index) value += b.value[j++];
    if (value != 0) sum.push_back(index, value);
  }
  return sum;
}

void add_entries(Buffer x, std::span<const uint32_t> index, std::span<const float> value, float weight) {
  if (DryRun::skips(Task::move, 3 * value.size_bytes())) return;
  for (size_t i = 0; i < index.size(); ++i) floats(x)[index[i]] += value[i] * weight;
}

void put_entries(Buffer x, const EntryList& entries) {
  if (DryRun::skips(Task::decode, x.count)) return;
  std::fill_n(floats(x), x.count, 0.0f);
  for (size_t i = 0; i < entries.index.size(); ++i) floats(x)[entries.index[i]] = entries.value[i];
}

void drop_non_finite(Buffer x) {
  if (DryRun::skips(Task::move, x.bytes())) return;
  if (!x.device.is_host()) return device_codecs().drop_non_finite(x, current_stream());
  std::replace_if(floats(x), floats(x) + x.count, [](float number) { return !std::isfinite(number); }, 0.0f);
}

void append_entries(EntryList& to, ConstBytes wire, Range range, const std::string& source) {
  if (DryRun::skips(Task::decode_add, range.count)) return;
  const WireHeader header = check(wire, range.count, source);
  const size_t before = to.index.size();
  to.index.resize(before + sparse_room(header));
  to.value.resize(to.index.size());
  const size_t found =
      sparse_entries(header, payload_of(header, wire), to.index.data() + before, to.value.data() + before, source);
  to.index.resize(before + found);
  to.value.resize(before + found);
  for (size_t i = before; i < to.index.size(); ++i) to.index[i] += uint32_t(range.begin);
}

}  // namespace pycoll::codec

#include "trace/totals.h"

namespace pycoll::trace {
namespace {

// Sums must never fall, so all readings convert them at one rate. A new measurement would differ in its last digits.
const TickScale& fixed_scale() {
  static const TickScale scale;
  return scale;
}

}  // namespace

void Totals::add(const Event& event, Ticks excluded) {
  select(std::bit_cast<SignatureWords>(event.signature), event.codec, event.algo);
  add_call(event.wire_bytes, event.ended - event.started - excluded, event.blocked ? event.ended - event.blocked : 0);
  add_arrival(event.late, event.phases[0]);
  for (size_t phase = 1; phase < kPhases; ++phase) increase((*sums_)[Series::first_phase + phase], event.phases[phase]);
}

void Totals::find(const SignatureWords& signature, uint32_t codec, Algo algo) {
  const auto call = std::bit_cast<Signature>(signature);
  const uint64_t bytes = call.count * size_of(call.dtype);
  const auto key =
      std::bit_cast<uint64_t>(Series::Key{codec, call.kind, algo, uint16_t(std::bit_width(bytes | 1) - 1)});
  auto found = all_.find(key);
  if (found == all_.end()) {
    const std::lock_guard lock(mutex_);
    found = all_.try_emplace(key).first;
  }
  signature_ = signature;
  codec_ = codec;
  algo_ = algo;
  bytes_ = int64_t(bytes);
  sums_ = &found->second;
}

std::vector<Series> Totals::series() const {
  const TickScale& scale = fixed_scale();
  std::vector<Series> all;
  const std::lock_guard lock(mutex_);
  for (const auto& [key, sums] : all_) {
    Series series{std::bit_cast<Series::Key>(key), {}};
    for (size_t i = 0; i < sums.size(); ++i)
      series.sums[i] = i < Series::time ? sums[i].load() : scale.duration(sums[i]);
    all.push_back(series);
  }
  return all;
}

std::vector<int64_t> Totals::waited_for() const {
  const TickScale& scale = fixed_scale();
  std::vector<int64_t> all;
  for (size_t i = 1; i < waited_for_.size(); ++i) all.push_back(scale.duration(waited_for_[i]));
  return all;
}

}  // namespace pycoll::trace

#include "codec/device_codec_cuda.h"

#include "codec/codec_cuda.h"
#include "kernels/device/entries_cuda.h"
#include "kernels/device/shared_scale_cuda.h"
#include "kernels/device/topk_cuda.h"

namespace pycoll::codec {
namespace {

namespace device = kernels::cuda;
using kernels::Entries;

template <class Byte>
device::Floats floats(const BasicBuffer<Byte>& x) {
  return {reinterpret_cast<float*>(const_cast<std::byte*>(x.data)), x.count};
}

device::RandomEntries entries_of(Draw draw, ConstBuffer values) {
  return {draw.seed, draw.step, floats(values)};
}

// Memory for entries and their number on the device, for what is enqueued while this lives.
class DeviceEntries {
 public:
  DeviceEntries(size_t entries, DeviceCodecs::Stream stream)
      : entries_(entries), stream_(stream), memory_(entries * kBytes + sizeof(uint32_t), stream) {}
  Entries at() const { return {reinterpret_cast<uint32_t*>(memory_.data()), values()}; }
  std::byte* number() const { return memory_.data() + entries_ * kBytes; }

  void read(std::span<const uint32_t> index, std::span<const float> value) const {
    copy(at().index, index.data()), copy(at().value, value.data());
  }
  void write(Entries to) const { copy(to.index, at().index), copy(to.value, at().value); }

 private:
  static constexpr size_t kBytes = sizeof(uint32_t) + sizeof(float);
  float* values() const { return reinterpret_cast<float*>(memory_.data()) + entries_; }
  void copy(void* to, const void* from) const {
    device_runtime().copy(static_cast<std::byte*>(to), static_cast<const std::byte*>(from), entries_ * sizeof(float),
                          stream_);
  }

  const size_t entries_;
  const DeviceCodecs::Stream stream_;
  const device::Temporary memory_;
};

class CudaCodecs final : public DeviceCodecs {
 public:
  void encode(const Codec& codec, ConstBuffer in, float* residual, const Moment& moment, Bytes wire,
              Stream stream) override {
    cuda::encode(codec, {floats(in).data, in.count}, residual, moment, wire, stream);
  }
  void decode(const Codec& codec, kernels::Store store, Buffer to, ConstBytes wire, Verdict verdict,
              Stream stream) override {
    cuda::decode(codec, store, {floats(to).data, to.count}, wire, {verdict.at, verdict.source}, stream);
  }

  void absmax_into(Buffer scales, ConstBuffer x, uint32_t block, Stream stream) override {
    device::absmax_into(scales, x, block, stream);
  }
  void snap(Buffer codes, Buffer x, ConstBuffer scales, uint32_t block, int largest, Stream stream) override {
    device::snap(codes, x, scales, block, largest, stream);
  }
  void unsnap_into(Buffer out, ConstBuffer codes, ConstBuffer scales, uint32_t block, int divisor,
                   Stream stream) override {
    device::unsnap_into(out, codes, scales, block, divisor, stream);
  }

  void take_random(Draw draw, Buffer values, ConstBuffer in, Buffer residual, Stream stream) override {
    device::take_random(entries_of(draw, values), floats(in).data, in.count, floats(residual).data, stream);
  }
  void put_random(Draw draw, Buffer out, ConstBuffer values, Stream stream) override {
    device::put_random(entries_of(draw, values), floats(out), stream);
  }

  void select(const Selection& what, Entries to, uint32_t* entries, Stream stream) override {
    const DeviceEntries chosen(what.k, stream);
    device::select_entries({floats(what.in).data, what.residual, what.in.count, what.k}, what.choice, chosen.at(),
                           reinterpret_cast<uint32_t*>(chosen.number()), stream);
    chosen.write(to);
    device_runtime().copy(reinterpret_cast<std::byte*>(entries), chosen.number(), sizeof(uint32_t), stream);
  }
  void add_entries(Buffer x, std::span<const uint32_t> index, std::span<const float> value, float weight,
                   Stream stream) override {
    if (index.empty()) return;
    const DeviceEntries entries(index.size(), stream);
    entries.read(index, value);
    device::add_entries(floats(x), entries.at(), index.size(), weight, stream);
  }
  void put_entries(Buffer x, std::span<const uint32_t> index, std::span<const float> value, Stream stream) override {
    if (index.empty()) return device_runtime().fill(x.data, std::byte{0}, x.bytes(), stream);
    const DeviceEntries entries(index.size(), stream);
    entries.read(index, value);
    device::put_entries(floats(x), entries.at(), index.size(), stream);
  }
  void drop_non_finite(Buffer x, Stream stream) override { device::drop_non_finite(floats(x), stream); }
};

}  // namespace

DeviceCodecs& cuda_codecs() {
  static auto* const codecs = new CudaCodecs;  // lives as long as the process: others may still hold it
  return *codecs;
}

}  // namespace pycoll::codec

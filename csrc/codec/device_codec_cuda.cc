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

class CudaCodecs final : public DeviceCodecs {
 public:
  void encode(const Codec& codec, ConstBuffer in, float* residual, const EncodeContext& moment, Bytes wire,
              Stream stream) override {
    cuda::encode(codec, {floats(in).data, in.count}, residual, moment, wire, stream);
  }
  void decode(kernels::Store store, Buffer to, ConstBytes wire, const std::string& source, Stream stream) override {
    cuda::decode(store, {floats(to).data, to.count}, wire, source, stream);
  }

  void add_bounded(Buffer residual, ConstBuffer in, const kernels::FeedbackRule& rule, Stream stream) override {
    device::add_bounded(residual, in, rule, stream);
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

  size_t selection_bytes(size_t count, size_t k) override { return device::topk_scratch_bytes(count, k); }
  void select(const Selection& what, Entries to, uint32_t* entries, Stream stream) override {
    device::select_entries({floats(what.in).data, what.residual, what.in.count, what.k}, what.choice,
                           {what.threshold, to, entries}, what.workspace, stream);
  }
  void add_entries(Buffer x, Entries from, size_t entries, Stream stream) override {
    device::add_entries(floats(x), from, entries, stream);
  }
  void put_entries(Buffer x, Entries from, size_t entries, Stream stream) override {
    device::put_entries(floats(x), from, entries, stream);
  }
  void drop_non_finite(Buffer x, Stream stream) override { device::drop_non_finite(floats(x), stream); }
};

}  // namespace

DeviceCodecs& cuda_codecs() {
  // It is never destroyed, because other threads may still hold it at exit.
  static auto* const codecs = new CudaCodecs;
  return *codecs;
}

}  // namespace pycoll::codec

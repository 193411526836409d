// What collectives with a codec want of a CUDA device, on fibers: the bits of the host's functions.
#include <algorithm>
#include <cstring>

#include "codec/device_codec_cuda.h"
#include "codec/entries.h"
#include "codec/shared_scale.h"
#include "device.h"
#include "late_device.h"

namespace {

using namespace pycoll;
using device_test::Data;
using device_test::make;
using device_test::same;
using Floats = std::vector<float>;

// Copies at once, as kernels on fibers run at once.
class PromptDevice final : public late::LateDevice {
 public:
  PromptDevice() : LateDevice(1) {}
  void copy(std::byte* dst, const std::byte* src, size_t bytes, Stream) override { std::memcpy(dst, src, bytes); }
  void fill(std::byte* memory, std::byte value, size_t bytes, Stream) override { std::fill_n(memory, bytes, value); }
};

template <class T>
Buffer buffer(std::vector<T>& x, DType dtype = DType::f32) {
  return {reinterpret_cast<std::byte*>(x.data()), x.size(), dtype};
}

// Two copies of an array: one for the host's function, one for the device's.
struct Both {
  Floats host, device;
  explicit Both(Floats x) : host(x), device(std::move(x)) {}
  bool agree() const { return same(host, device); }
};

// body(count, data, stream); a stream is the seed of the order of lanes.
template <class Body>
void each_array(Body body) {
  const PromptDevice prompt;
  for (const size_t count : {size_t(1), size_t(100), size_t(5003)})
    for (const Data data : device_test::kAllData)
      for (uint64_t seed = 1; seed <= device_test::kSeeds; ++seed)
        body(count, data, reinterpret_cast<codec::DeviceCodecs::Stream>(seed));
}

template <class Code>
void check_shared_scale(const Floats& in, DType dtype, uint32_t block, codec::DeviceCodecs::Stream stream) {
  codec::DeviceCodecs& device = codec::cuda_codecs();
  const int largest = dtype == DType::i8 ? 42 : 10922;
  const std::string what = concat(name_of(dtype), " block ", block, ", ", in.size(), " elements");
  Both x(in), scales(Floats((in.size() + block - 1) / block)), out{Floats(in.size())};
  std::vector<Code> codes(in.size()), on_device(in.size());
  codec::absmax_into(buffer(scales.host), buffer(x.host), block);
  device.absmax_into(buffer(scales.device), buffer(x.device), block, stream);
  CHECK(scales.agree(), what, ": other maxima");
  for (size_t i = 0; i < scales.host.size(); ++i) scales.device[i] = scales.host[i] /= float(largest);
  codec::snap(buffer(codes, dtype), buffer(x.host), buffer(scales.host), block, largest);
  device.snap(buffer(on_device, dtype), buffer(x.device), buffer(scales.device), block, largest, stream);
  CHECK(same(codes, on_device) && x.agree(), what, ": other codes, or another rest");
  codec::unsnap_into(buffer(out.host), buffer(codes, dtype), buffer(scales.host), block, 3);
  device.unsnap_into(buffer(out.device), buffer(codes, dtype), buffer(scales.device), block, 3, stream);
  CHECK(out.agree(), what, ": other numbers");
}

TEST("device: shared scales") {
  each_array([](size_t count, Data data, auto stream) {
    for (const uint32_t block : {1u, 100u, 256u}) {
      check_shared_scale<int8_t>(make(data, count, 1), DType::i8, block, stream);
      check_shared_scale<int16_t>(make(data, count, 2), DType::i16, block, stream);
    }
  });
}

TEST("device: random elements, taken and put back") {
  each_array([](size_t count, Data data, auto stream) {
    const codec::Draw draw{3, uint64_t(data)};
    const Floats in = make(data, count, 1);
    for (const bool kept : {false, true}) {
      Both x(in), residual(kept ? in : Floats()), values(Floats((count + 9) / 10)), out{Floats(count, 7)};
      codec::take_random(draw, buffer(values.host), buffer(x.host), buffer(residual.host));
      codec::cuda_codecs().take_random(draw, buffer(values.device), buffer(x.device), buffer(residual.device), stream);
      CHECK(values.agree() && residual.agree(), count, " elements");
      codec::put_random(draw, buffer(out.host), buffer(values.host));
      codec::cuda_codecs().put_random(draw, buffer(out.device), buffer(values.device), stream);
      CHECK(out.agree(), count, " elements");
    }
  });
}

TEST("device: entries, selected, added and put into an array") {
  each_array([](size_t count, Data data, auto stream) {
    codec::DeviceCodecs& device = codec::cuda_codecs();
    for (const bool exact : {false, true}) {
      const codec::TopK topk({0.1, 0}, exact, codec::ValueFormat::f32);
      Both x(make(data, count, 1)), residual(make(Data::normal, count, 2)), out{Floats(count, 7)};
      kernels::TopkState state;
      Scratch scratch;
      const codec::EntryList wanted = codec::select(topk, buffer(x.host), buffer(residual.host), state, scratch);
      const size_t k = topk.entries(count);
      codec::EntryList got{std::vector<uint32_t>(k), Floats(k)};
      uint32_t entries = 0;
      uint64_t threshold = 0;
      device.select(
          {buffer(x.device), residual.device.data(), k, exact ? kernels::Choice::exact : kernels::Choice::near,
           exact ? reinterpret_cast<std::byte*>(&threshold) : nullptr,
           scratch.get(device.selection_bytes(count, k)).data()},
          {got.index.data(), got.value.data()}, &entries, stream);
      got.index.resize(entries), got.value.resize(entries);
      CHECK(same(got.index, wanted.index) && same(got.value, wanted.value) && residual.agree(), count, " elements");
      CHECK((threshold != 0) == exact, count, " elements");
      codec::put_entries(buffer(out.host), wanted);
      device.put_entries(buffer(out.device), {got.index.data(), got.value.data()}, entries, stream);
      CHECK(out.agree());
      codec::drop_non_finite(buffer(out.host));
      device.drop_non_finite(buffer(out.device), stream);
      CHECK(out.agree());
      Floats finite(wanted.value.size(), 0.1f);
      codec::add_entries(buffer(out.host), wanted.index, finite, 1);
      device.add_entries(buffer(out.device), {got.index.data(), finite.data()}, entries, stream);
      CHECK(out.agree());
    }
  });
}

}  // namespace

// Codecs of a device that does everything late (late_device.h): those of the host, when the stream comes to them.
#pragma once
#include "codec/device_codec.h"
#include "codec/entries.h"
#include "codec/shared_scale.h"
#include "late_device.h"

namespace late {

class LateCodecs final : public codec::DeviceCodecs {
 public:
  explicit LateCodecs(LateDevice& device) : device_(device) { codec::set_device_codecs(this); }
  ~LateCodecs() override { codec::set_device_codecs(nullptr); }

  void encode(const codec::Codec& codec, ConstBuffer in, float* residual, const codec::Moment& moment, Bytes wire,
              Stream stream) override {
    device_.enqueue(stream, [=, &codec] { codec.encode(floats(in), residual, moment, wire); });
  }
  void decode(const codec::Codec&, kernels::Store store, Buffer to, ConstBytes wire, codec::Verdict verdict,
              Stream stream) override {
    device_.enqueue(stream, [=] {
      try {
        (store == kernels::Store::into ? codec::decode_into : codec::decode_add)(floats(to), wire, "");
      } catch (const TransportError&) {
        if (*verdict.at == 0) *verdict.at = verdict.source + 1;
      }
    });
  }
  void absmax_into(Buffer scales, ConstBuffer x, uint32_t block, Stream stream) override {
    device_.enqueue(stream, [=] { codec::absmax_into(host(scales), host(x), block); });
  }
  void snap(Buffer codes, Buffer x, ConstBuffer scales, uint32_t block, int largest, Stream stream) override {
    device_.enqueue(stream, [=] { codec::snap(host(codes), host(x), host(scales), block, largest); });
  }
  void unsnap_into(Buffer out, ConstBuffer codes, ConstBuffer scales, uint32_t block, int divisor,
                   Stream stream) override {
    device_.enqueue(stream, [=] { codec::unsnap_into(host(out), host(codes), host(scales), block, divisor); });
  }
  void take_random(codec::Draw draw, Buffer values, ConstBuffer in, Buffer residual, Stream stream) override {
    device_.enqueue(stream, [=] { codec::take_random(draw, host(values), host(in), host(residual)); });
  }
  void put_random(codec::Draw draw, Buffer out, ConstBuffer values, Stream stream) override {
    device_.enqueue(stream, [=] { codec::put_random(draw, host(out), host(values)); });
  }
  void select(const Selection& what, kernels::Entries to, uint32_t* entries, Stream stream) override {
    device_.enqueue(stream, [=] {
      const auto choose = what.choice == kernels::Choice::exact ? kernels::select_topk : kernels::select_near;
      kernels::TopkState state;
      Scratch scratch;
      const std::span in = floats(what.in);
      *entries = uint32_t(choose(in.data(), what.residual, in.size(), what.k, state, to, scratch));
    });
  }
  void add_entries(Buffer x, std::span<const uint32_t> index, std::span<const float> value, float weight,
                   Stream stream) override {
    device_.enqueue(stream, [=] { codec::add_entries(host(x), index, value, weight); });
  }
  void put_entries(Buffer x, std::span<const uint32_t> index, std::span<const float> value, Stream stream) override {
    device_.enqueue(stream,
                    [=] { codec::put_entries(host(x), {{index.begin(), index.end()}, {value.begin(), value.end()}}); });
  }
  void drop_non_finite(Buffer x, Stream stream) override {
    device_.enqueue(stream, [=] { codec::drop_non_finite(host(x)); });
  }

 private:
  template <class Array>
  static Array host(Array x) {
    x.device = {};
    return x;
  }
  static std::span<float> floats(Buffer x) { return {reinterpret_cast<float*>(x.data), x.count}; }
  static std::span<const float> floats(ConstBuffer x) { return {reinterpret_cast<const float*>(x.data), x.count}; }

  LateDevice& device_;
};

}  // namespace late

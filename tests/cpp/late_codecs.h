// Codecs of a device that does everything late (late_device.h): those of the host, when the stream comes to them.
#pragma once
#include "codec/chunk_codecs.h"
#include "codec/device_codec.h"
#include "codec/entries.h"
#include "codec/shared_scale.h"
#include "kernels/element.h"
#include "late_device.h"

namespace late {

template <class Array>
Array host(Array x) {
  x.device = {};
  return x;
}
inline std::span<float> floats(Buffer x) {
  return {reinterpret_cast<float*>(x.data), x.count};
}
inline std::span<const float> floats(ConstBuffer x) {
  return {reinterpret_cast<const float*>(x.data), x.count};
}

// Its payloads are the host's wires.
class LateChunks final : public kernels::ChunkCodec {
 public:
  LateChunks(LateDevice& device, const codec::Codec& codec) : device_(device), codec_(codec) {}

  size_t payload_bytes(const kernels::Chunk& chunk) const override { return codec_.most_bytes(chunk.count); }
  void encode(const Encoding& what, const kernels::Chunks& to) override {
    for (const kernels::Chunk& chunk : to)
      device_.enqueue(current_stream(), [what, chunk, &codec = codec_, wire = wire_of(chunk)] {
        codec.encode(floats(what.in[{chunk.begin, chunk.count}]), what.residual ? what.residual + chunk.begin : nullptr,
                     {what.step, what.stream, what.index + chunk.begin, what.rule}, wire);
      });
  }
  void sum(const Sum& what, const kernels::Chunks& from) override {
    device_.enqueue(current_stream(), [what, from, bytes = payload_bytes(from.of[0])] {
      std::vector<float> sum(what.out.count);
      for (const kernels::Chunk& chunk : from) {
        if (chunk.payload) codec::decode_add(sum, {chunk.payload, bytes}, "");
        for (size_t i = 0; !chunk.payload && i < sum.size(); ++i)
          sum[i] += what.residual ? std::exchange(what.residual[i], 0.0f) + floats(what.own)[i] : floats(what.own)[i];
      }
      for (size_t i = 0; i < sum.size(); ++i) floats(what.out)[i] = kernels::canonical(sum[i] / float(what.divisor));
    });
  }
  void decode(Buffer out, const kernels::Chunks& from) override {
    for (const kernels::Chunk& chunk : from)
      device_.enqueue(current_stream(), [to = out[{chunk.begin, chunk.count}], wire = wire_of(chunk)] {
        codec::decode_into(floats(to), wire, "");
      });
  }

 private:
  Bytes wire_of(const kernels::Chunk& chunk) const {
    PYCOLL_CHECK(chunk.count && uintptr_t(chunk.payload) % 16 == 0, "a chunk is empty, or its payload is not aligned");
    return {chunk.payload, payload_bytes(chunk)};
  }

  LateDevice& device_;
  const codec::Codec& codec_;
};

// TopK and RandomK have no chunk kernels here, so their payloads always travel as messages.
class LateCodecs final : public codec::DeviceCodecs, public codec::ChunkCodecs {
 public:
  explicit LateCodecs(LateDevice& device) : device_(device) {
    codec::set_device_codecs(this);
    codec::set_chunk_codecs(this);
  }
  ~LateCodecs() override {
    codec::set_device_codecs(nullptr);
    codec::set_chunk_codecs(nullptr);
  }

  std::unique_ptr<kernels::ChunkCodec> find(const codec::Codec& codec, Scratch&) override {
    return codec.properties().selects_globally ? nullptr : std::make_unique<LateChunks>(device_, codec);
  }
  std::unique_ptr<kernels::TopkChunkCodec> top_k(const codec::TopK&, Scratch&) override { return nullptr; }
  void rescale(Buffer, const float*) override { throw DeviceError("no collective rescales"); }
  void run_low_rank(kernels::low_rank::Step, const kernels::low_rank::Bucket&,
                    std::span<const kernels::low_rank::Matrix>, DeviceRuntime::Stream) override {
    throw DeviceError("no collective makes factors");
  }
  void multiply(std::span<const kernels::Product>, DeviceRuntime::Stream) override {
    throw DeviceError("no collective makes factors");
  }
  void sum_in_order(Buffer out, Buffer terms, const kernels::SumOrder& order, int divisor) override {
    device_.enqueue(current_stream(), [=] {
      const auto term = [&](size_t rank) { return host(terms[{rank * out.count, out.count}]); };
      for (const auto& step : std::span(order.steps, order.size))
        kernels::add_into(term(step.to), term(step.from), ReduceOp::sum);
      kernels::reduce_all(host(out), std::array<const std::byte*, 1>{term(order.root).data}, ReduceOp::sum, divisor);
    });
  }

  void encode(const codec::Codec& codec, ConstBuffer in, float* residual, const codec::EncodeContext& moment,
              Bytes wire, Stream stream) override {
    device_.enqueue(stream, [=, &codec] { codec.encode(floats(in), residual, moment, wire); });
  }
  void decode(kernels::Store store, Buffer to, ConstBytes wire, const std::string& source, Stream) override {
    OnStream::current().synchronize(Deadline::after(60), "decode");
    (store == kernels::Store::into ? codec::decode_into : codec::decode_add)(floats(to), wire, source);
  }
  void add_bounded(Buffer residual, ConstBuffer in, const kernels::FeedbackRule& rule, Stream stream) override {
    device_.enqueue(stream, [=] { codec::add_bounded(host(residual), host(in), rule); });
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
  size_t selection_bytes(size_t, size_t) override { return 0; }
  void add_entries(Buffer x, kernels::Entries from, size_t entries, Stream stream) override {
    device_.enqueue(stream, [=] { codec::add_entries(host(x), {from.index, entries}, {from.value, entries}, 1); });
  }
  void put_entries(Buffer x, kernels::Entries from, size_t entries, Stream stream) override {
    device_.enqueue(stream, [=] {
      codec::put_entries(host(x), {{from.index, from.index + entries}, {from.value, from.value + entries}});
    });
  }
  void drop_non_finite(Buffer x, Stream stream) override {
    device_.enqueue(stream, [=] { codec::drop_non_finite(host(x)); });
  }

 private:
  LateDevice& device_;
};

}  // namespace late

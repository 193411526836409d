// What collectives with a codec need of CUDA: an interface that the module _cuda implements and sets when it is
// imported, as core/device_runtime.h is one. All is enqueued on the stream. The same bits as on the host.
#pragma once
#include "codec/blocks.h"
#include "codec/randomk.h"
#include "core/device_runtime.h"
#include "kernels/quantize.h"
#include "kernels/topk.h"

namespace pycoll::codec {

// Where the device notes who sent a payload that is not as its encoder wrote it: pinned memory, which holds `source` +
// 1 then, and 0 before.
struct Verdict {
  uint32_t* at;
  uint32_t source;
};

class DeviceCodecs {
 public:
  using Stream = DeviceRuntime::Stream;
  virtual ~DeviceCodecs() = default;

  // Codec::encode, of a codec that is Dense or Tiled. residual: null or as long as `in`.
  virtual void encode(const Codec& codec, ConstBuffer in, float* residual, const Moment& moment, Bytes wire,
                      Stream stream) = 0;
  // What `codec` wrote of to.count elements. What is wrong with it is known when the stream has come so far; until then
  // numbers that mean nothing may be written to `to`.
  virtual void decode(const Codec& codec, kernels::Store store, Buffer to, ConstBytes wire, Verdict verdict,
                      Stream stream) = 0;

  // Of kernels/shared_scale.h; codes are i8 or i16.
  virtual void absmax_into(Buffer scales, ConstBuffer x, uint32_t block, Stream stream) = 0;
  virtual void snap(Buffer codes, Buffer x, ConstBuffer scales, uint32_t block, int largest, Stream stream) = 0;
  virtual void unsnap_into(Buffer out, ConstBuffer codes, ConstBuffer scales, uint32_t block, int divisor,
                           Stream stream) = 0;

  // Of codec/randomk.h.
  virtual void take_random(Draw draw, Buffer values, ConstBuffer in, Buffer residual, Stream stream) = 0;
  virtual void put_random(Draw draw, Buffer out, ConstBuffer values, Stream stream) = 0;

  // Of codec/entries.h. Entries are the host's memory, those that are selected too: `to` has room for k, and `entries`
  // becomes their number.
  struct Selection {
    ConstBuffer in;
    float* residual;  // or null
    size_t k;         // at most in.count
    kernels::Choice choice;
  };
  virtual void select(const Selection& what, kernels::Entries to, uint32_t* entries, Stream stream) = 0;
  virtual void add_entries(Buffer x, std::span<const uint32_t> index, std::span<const float> value, float weight,
                           Stream stream) = 0;
  virtual void put_entries(Buffer x, std::span<const uint32_t> index, std::span<const float> value, Stream stream) = 0;
  virtual void drop_non_finite(Buffer x, Stream stream) = 0;
};

// Raises DeviceError where none was set.
DeviceCodecs& device_codecs();
void set_device_codecs(DeviceCodecs* codecs);

}  // namespace pycoll::codec

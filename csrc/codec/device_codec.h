// The CUDA operations that collectives with a codec need. As with core/device_runtime.h, the module _cuda implements
// this interface and sets it when it is imported. All work is enqueued on the stream, and gives the host's bits.
#pragma once
#include "codec/blocks.h"
#include "codec/randomk.h"
#include "core/device_runtime.h"
#include "kernels/quantize.h"
#include "kernels/topk.h"

namespace pycoll::codec {

class DeviceCodecs {
 public:
  using Stream = DeviceRuntime::Stream;
  virtual ~DeviceCodecs() = default;

  // Encode and decode the wires of codec.h. `residual` is null or as long as `in`. decode() waits until the wire is
  // checked.
  virtual void encode(const Codec& codec, ConstBuffer in, float* residual, const EncodeContext& moment, Bytes wire,
                      Stream stream) = 0;
  virtual void decode(kernels::Store store, Buffer to, ConstBytes wire, const std::string& source, Stream stream) = 0;

  // The operations of codec/shared_scale.h. Codes are i8 or i16.
  virtual void add_bounded(Buffer residual, ConstBuffer in, const kernels::FeedbackRule& rule, Stream stream) = 0;
  virtual void absmax_into(Buffer scales, ConstBuffer x, uint32_t block, Stream stream) = 0;
  virtual void snap(Buffer codes, Buffer x, ConstBuffer scales, uint32_t block, int largest, Stream stream) = 0;
  virtual void unsnap_into(Buffer out, ConstBuffer codes, ConstBuffer scales, uint32_t block, int divisor,
                           Stream stream) = 0;

  // The operations of codec/randomk.h.
  virtual void take_random(Draw draw, Buffer values, ConstBuffer in, Buffer residual, Stream stream) = 0;
  virtual void put_random(Draw draw, Buffer out, ConstBuffer values, Stream stream) = 0;

  // The operations of codec/entries.h, on memory that kernels can access. `to` has room for k entries, and `entries`
  // receives their number.
  struct Selection {
    ConstBuffer in;
    float* residual;  // or null
    size_t k;         // at most in.count
    kernels::Choice choice;
    std::byte* threshold;  // from DeviceEntries::threshold_of()
    std::byte* workspace;  // selection_bytes(), aligned to 16
  };
  virtual size_t selection_bytes(size_t count, size_t k) = 0;
  virtual void select(const Selection& what, kernels::Entries to, uint32_t* entries, Stream stream) = 0;
  virtual void add_entries(Buffer x, kernels::Entries from, size_t entries, Stream stream) = 0;
  virtual void put_entries(Buffer x, kernels::Entries from, size_t entries, Stream stream) = 0;
  virtual void drop_non_finite(Buffer x, Stream stream) = 0;
};

// Returns the implementation. Raises DeviceError if none was set.
DeviceCodecs& device_codecs();
void set_device_codecs(DeviceCodecs* codecs);

}  // namespace pycoll::codec

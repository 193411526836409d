// Encoding and decoding of dense payloads for the arrays of one operation, wherever these are: in the host's memory at
// once, in a device's when its stream comes to it.
#pragma once
#include <string_view>

#include "codec/blocks.h"
#include "core/buffer.h"
#include "core/deadline.h"

namespace pycoll::codec {

class Payloads {
 public:
  Payloads() = default;
  ~Payloads();
  Payloads(const Payloads&) = delete;
  Payloads& operator=(const Payloads&) = delete;

  // Codec::encode; residual: as long as `in`, or without data.
  size_t encode(const Codec& codec, ConstBuffer in, Buffer residual, const Moment& moment, Bytes wire);
  // out = ..., or acc += what rank `source` wrote with `codec`. Raise TransportError where it is not that, of a
  // device's memory in finish().
  void decode_into(const Codec& codec, Buffer out, ConstBytes wire, int source);
  void decode_add(const Codec& codec, Buffer acc, ConstBytes wire, int source);
  // At the end of an operation on a device's arrays: waits for its stream.
  void finish(Deadline deadline, std::string_view operation);

 private:
  uint32_t* verdict();

  std::byte* pinned_ = nullptr;  // has the verdict of all payloads of an operation
  std::byte* mapped_ = nullptr;  // the same, where kernels find it
};

}  // namespace pycoll::codec

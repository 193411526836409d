#include "codec/payloads.h"

#include <cstdlib>
#include <cstring>
#include <new>
#include <utility>

#include "codec/device_codec.h"
#include "codec/floats.h"
#include "core/device_stream.h"
#include "core/dry_run.h"
#include "core/error.h"

namespace pycoll::codec {
namespace {

constexpr size_t kPage = 4096;

std::string from(int source) {
  return concat("from rank ", source);
}

}  // namespace

Payloads::~Payloads() {
  if (!pinned_) return;
  if (has_device_runtime()) device_runtime().unpin(pinned_);
  std::free(pinned_);
}

uint32_t* Payloads::verdict() {
  if (!pinned_) {
    auto* const memory = static_cast<std::byte*>(std::aligned_alloc(kPage, kPage));
    if (!memory) throw std::bad_alloc();
    std::memset(memory, 0, kPage);
    pinned_ = memory;
    mapped_ = device_runtime().pin(memory, kPage);
  }
  return reinterpret_cast<uint32_t*>(mapped_);
}

size_t Payloads::encode(const Codec& codec, ConstBuffer in, Buffer residual, const Moment& moment, Bytes wire) {
  if (DryRun::skips(Task::encode, in.count)) return codec.most_bytes(in.count);
  float* const lost = reinterpret_cast<float*>(residual.data);
  if (in.device.is_host()) return codec.encode({floats(in), in.count}, lost, moment, wire);
  device_codecs().encode(codec, in, lost, moment, wire, OnStream::current().handle());
  return codec.most_bytes(in.count);
}

void Payloads::decode_into(const Codec& codec, Buffer out, ConstBytes wire, int source) {
  if (out.device.is_host()) return codec::decode_into({floats(out), out.count}, wire, from(source));
  device_codecs().decode(codec, kernels::Store::into, out, wire, {verdict(), uint32_t(source)},
                         OnStream::current().handle());
}

void Payloads::decode_add(const Codec& codec, Buffer acc, ConstBytes wire, int source) {
  if (acc.device.is_host()) return codec::decode_add({floats(acc), acc.count}, wire, from(source));
  device_codecs().decode(codec, kernels::Store::add, acc, wire, {verdict(), uint32_t(source)},
                         OnStream::current().handle());
}

void Payloads::finish(Deadline deadline, std::string_view operation) {
  OnStream::current().synchronize(deadline, operation);
  if (!pinned_) return;
  const uint32_t found = std::exchange(*reinterpret_cast<uint32_t*>(pinned_), 0);
  PYCOLL_CHECK_AS(TransportError, found == 0, "payload from rank ", found - 1,
                  ": corrupted, or written by another codec, as the CUDA device found");
}

}  // namespace pycoll::codec

#include "codec/shared_scale.h"

#include "codec/device_codec.h"
#include "codec/floats.h"
#include "core/device_stream.h"
#include "core/dry_run.h"
#include "core/error.h"
#include "kernels/reduce.h"
#include "kernels/shared_scale.h"
#include "kernels/zeros.h"

namespace pycoll::codec {
namespace {

// Calls `body` with a zero of the codes' integer type.
template <class Body>
void with_codes(DType dtype, Body body) {
  dtype == DType::i8 ? body(int8_t{}) : body(int16_t{});
}

}  // namespace

SharedScale::SharedScale(int bits, uint32_t block) : bits_(bits), block_(block) {
  PYCOLL_CHECK(bits == 8 || bits == 16, "SharedScale: bits is ", bits, ", wanted 8 or 16");
  PYCOLL_CHECK(block >= 1, "SharedScale: block is 0, wanted at least 1");
}

std::string SharedScale::describe() const {
  return concat("shared_scale bits ", bits_, " block ", block_);
}

size_t SharedScale::most_bytes(size_t) const {
  throw InvalidArgument(
      "SharedScale: does not encode one rank's array by itself: its scales are made by all ranks; "
      "use a codec such as \"int8\"");
}

size_t SharedScale::encode(std::span<const float>, float*, const EncodeContext&, Bytes) const {
  return most_bytes(0);
}

void add_bounded(Buffer residual, ConstBuffer in, const kernels::FeedbackRule& rule) {
  if (!in.device.is_host()) return device_codecs().add_bounded(residual, in, rule, current_stream());
  kernels::for_blocks({0, in.count}, [&](Range group) {
    if (kernels::is_zero(in[group].span()) && kernels::is_zero(residual[group].span())) return;
    kernels::bound_residual(rule, floats(in[group]), floats(residual[group]), group.count, kernels::kMostBlock);
    kernels::add_into(residual[group], in[group], ReduceOp::sum);
  });
}

void absmax_into(Buffer scales, ConstBuffer x, uint32_t block) {
  if (DryRun::skips(Task::move, x.bytes())) return;
  if (!x.device.is_host()) return device_codecs().absmax_into(scales, x, block, current_stream());
  kernels::absmax_into(floats(scales), floats(x), x.count, block);
}

void snap(Buffer codes, Buffer x, ConstBuffer scales, uint32_t block, int largest) {
  if (DryRun::skips(Task::encode, x.count)) return;
  if (!x.device.is_host()) return device_codecs().snap(codes, x, scales, block, largest, current_stream());
  with_codes(codes.dtype, [&](auto zero) {
    kernels::snap(reinterpret_cast<decltype(zero)*>(codes.data), floats(x), x.count, block, floats(scales), largest);
  });
}

void unsnap_into(Buffer out, ConstBuffer codes, ConstBuffer scales, uint32_t block, int divisor) {
  if (DryRun::skips(Task::decode, out.count)) return;
  if (!out.device.is_host()) return device_codecs().unsnap_into(out, codes, scales, block, divisor, current_stream());
  with_codes(codes.dtype, [&](auto zero) {
    kernels::unsnap_into(floats(out), reinterpret_cast<const decltype(zero)*>(codes.data), out.count, block,
                         floats(scales), divisor);
  });
}

}  // namespace pycoll::codec

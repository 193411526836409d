// Delta coding: a patch turns one version of an array into the next, bit for bit.
//
// Elements are unsigned integers of `width` bytes: 1, 2 or 4. Neighbouring floats are neighbouring integers, so a small
// step is a small difference. Each segment of 8,192 elements begins with the number of its changes in 16 bits. If that
// is the segment's length, the XOR of both versions follows. Otherwise, unless it is 0, a byte with the order of the
// code for differences follows, and two exponential Golomb codes for each change: the number of unchanged elements
// before it, and its difference in zigzag form, less 1. Bits are filled from the lowest, and a segment ends on a whole
// byte.
#pragma once
#include <cstdint>
#include <optional>

#include "core/bytes.h"

namespace pycoll::kernels {

// Makes `base` equal to `next`, of the same size, in one pass. Returns the patch's length, or none if it does not fit.
std::optional<size_t> encode_delta(Bytes base, ConstBytes next, size_t width, Bytes patch);

// Applies the patch if `sign` is 1, and undoes that if it is -1. Returns false for a malformed patch, which may have
// changed `base`, but nothing outside it.
bool apply_delta(Bytes base, ConstBytes patch, size_t width, int sign);

// Returns a hash that tells versions apart, and is the same on every machine. Unlike checksum64, it keeps up with
// memory. It is not cryptographic.
uint64_t block_digest(ConstBytes bytes);

}  // namespace pycoll::kernels

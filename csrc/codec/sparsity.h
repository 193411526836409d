// How many elements a sparse codec sends: a number, or a part of the array.
#pragma once
#include <algorithm>
#include <charconv>
#include <cmath>
#include <string>

#include "core/error.h"

namespace pycoll::codec {

struct Sparsity {
  double ratio = 0;  // above 0 and at most 1, or 0 if k is given
  size_t k = 0;

  // Returns the number of elements to send out of `count`. It is rounded to nearest, and at least 1 if there are any.
  size_t of(size_t count) const {
    return std::min(count, k ? k : std::max<size_t>(1, size_t(std::llround(ratio * double(count)))));
  }
  void check(const char* codec_name) const {
    PYCOLL_CHECK((ratio > 0) != (k > 0), codec_name, ": wanted either a ratio above 0 or k of at least 1, got ratio ",
                 ratio, " and k ", k);
    PYCOLL_CHECK(ratio <= 1, codec_name, ": ratio is ", ratio, ", wanted at most 1");
  }
  std::string describe() const {
    if (k) return concat("k ", k);
    char digits[32];  // the fewest digits that parse to the same double
    return concat("ratio ", std::string(digits, std::to_chars(digits, digits + sizeof(digits), ratio).ptr));
  }
};

}  // namespace pycoll::codec

#include "algo/compressed/array_list.h"

#include <algorithm>
#include <utility>

#include "core/copy.h"
#include "kernels/zeros.h"

namespace pycoll::algo {

ArrayList::ArrayList(std::vector<Buffer> arrays, Buffer packed) : arrays_(std::move(arrays)), packed_(packed) {
  for (size_t end = 0; const Buffer& array : arrays_) ends_.push_back(end += array.count);
}

void ArrayList::for_parts(Range segment, auto&& body) const {
  size_t i = size_t(std::ranges::upper_bound(ends_, segment.begin) - ends_.begin());
  for (size_t at = segment.begin, end; at < segment.end(); at = end, ++i) {
    end = std::min(ends_[i], segment.end());
    body(arrays_[i][{at - (ends_[i] - arrays_[i].count), end - at}], packed_[{at, end - at}]);
  }
}

Buffer ArrayList::operator[](Range segment) {
  Buffer place = packed_[segment];
  for_parts(segment, [&](Buffer part, Buffer) { place = part.count == segment.count ? part : place; });
  if (segment.count == 0 || place.data != packed_.at(segment.begin)) return place;
  const std::lock_guard lock(mutex_);
  if (packed_segments_.emplace(segment.begin, segment).second)
    for_parts(segment, [](Buffer part, Buffer packed) { copy_into(packed, part); });
  return place;
}

void ArrayList::unpack() {
  for (const auto& [begin, segment] : std::exchange(packed_segments_, {}))
    for_parts(segment, kernels::convert_sparing_zeros);
}

}  // namespace pycoll::algo

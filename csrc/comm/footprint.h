// The memory that a call reads and writes. The host and its devices have one address space.
#pragma once
#include <algorithm>
#include <cstdint>
#include <iterator>
#include <vector>

#include "comm/call.h"

namespace pycoll {

class Footprint {
 public:
  // Records the call's arrays, or the first `most` of a list.
  Footprint(const Call& call, int rank, size_t most = SIZE_MAX) {
    auto& out = call.kind == Kind::broadcast && rank == call.root ? read_ : written_;
    read_.push_back(call.in);
    out.push_back(call.out);
    std::copy_n(call.pieces_in.begin(), std::min(call.pieces_in.size(), most), std::back_inserter(read_));
    std::copy_n(call.pieces_out.begin(), std::min(call.pieces_out.size(), most), std::back_inserter(out));
    sort(read_);
    sort(written_);
  }

  // Adds the residual and the state of error feedback, which the call writes.
  void add(const codec::Feedback& feedback) {
    written_.push_back({reinterpret_cast<const std::byte*>(&feedback), sizeof feedback});
    written_.push_back(feedback.residual);
    sort(written_);
  }

  bool empty() const { return read_.empty() && written_.empty(); }
  // Whether one of the two writes what the other uses. The time is linear in their numbers of arrays.
  bool conflicts_with(const Footprint& other) const {
    return overlap(written_, other.written_) || overlap(written_, other.read_) || overlap(read_, other.written_);
  }

 private:
  using Arrays = std::vector<ConstBuffer>;  // by address, without empty ones

  static void sort(Arrays& arrays) {
    std::erase_if(arrays, [](const ConstBuffer& array) { return !array.data || array.count == 0; });
    std::ranges::sort(arrays, {}, &ConstBuffer::data);
  }
  // Whether two sorted lists overlap. An array that ends before the other list's next one begins can overlap none of
  // that list's later ones.
  static bool overlap(const Arrays& some, const Arrays& others) {
    for (auto one = some.begin(), other = others.begin(); one != some.end() && other != others.end();)
      if (one->at(one->count) <= other->data)
        ++one;
      else if (other->at(other->count) <= one->data)
        ++other;
      else
        return true;
    return false;
  }

  Arrays read_, written_;
};

}  // namespace pycoll

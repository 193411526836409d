// The host memory that a call reads and writes. On a device, streams put calls in order.
#pragma once
#include <algorithm>
#include <cstdint>
#include <iterator>
#include <vector>

#include "comm/call.h"

namespace pycoll {

class Footprint {
 public:
  // Of a list, only the first `most` arrays count.
  Footprint(const Call& call, int rank, size_t most = SIZE_MAX) {
    if (!call.device.is_host()) return;
    if (call.in.data) read_.push_back(call.in);
    auto& out = call.kind == Kind::broadcast && rank == call.root ? read_ : written_;
    if (call.out.data) out.push_back(call.out);
    std::copy_n(call.pieces_in.begin(), std::min(call.pieces_in.size(), most), std::back_inserter(read_));
    std::copy_n(call.pieces_out.begin(), std::min(call.pieces_out.size(), most), std::back_inserter(out));
  }

  // Error feedback changes its residual and its own state.
  void add(const codec::Feedback& feedback) {
    written_.push_back({reinterpret_cast<const std::byte*>(&feedback), sizeof feedback});
    if (feedback.residual.data) written_.push_back(feedback.residual);
  }

  bool empty() const { return read_.empty() && written_.empty(); }
  // Whether one of the two writes what the other uses.
  bool conflicts_with(const Footprint& other) const {
    return overlap(written_, other.written_) || overlap(written_, other.read_) || overlap(read_, other.written_);
  }

 private:
  static bool overlap(const std::vector<ConstBuffer>& some, const std::vector<ConstBuffer>& others) {
    for (const ConstBuffer& one : some)
      for (const ConstBuffer& other : others)
        if (std::max(one.data, other.data) < std::min(one.at(one.count), other.at(other.count))) return true;
    return false;
  }

  std::vector<ConstBuffer> read_, written_;
};

}  // namespace pycoll

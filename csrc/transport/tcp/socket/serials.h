// The serial numbers that have been seen, as ranges. A sliding window would refuse a hello that many others have
// overtaken, and a rank may compute for long between making a connection and writing to it. Only a connection that
// never arrives leaves a gap, so the ranges stay few.
#pragma once
#include <cstdint>
#include <iterator>
#include <map>

namespace pycoll::tcp {

class Serials {
 public:
  // Adds a number. Returns false if it has been seen before.
  bool insert(uint64_t serial) {
    auto next = ranges_.upper_bound(serial);
    const auto before = next == ranges_.begin() ? ranges_.end() : std::prev(next);
    if (before != ranges_.end() && serial <= before->second) return false;
    uint64_t last = serial;
    if (next != ranges_.end() && next->first == serial + 1) {
      last = next->second;
      ranges_.erase(next);
    }
    ranges_[before != ranges_.end() && before->second + 1 == serial ? before->first : serial] = last;
    return true;
  }
  size_t ranges() const { return ranges_.size(); }

 private:
  std::map<uint64_t, uint64_t> ranges_;  // the last number of each, by its first
};

}  // namespace pycoll::tcp

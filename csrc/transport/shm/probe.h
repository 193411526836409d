// What this machine's cores are like to one another, found out by trying: a flag there and back, then the same bytes
// brought to the other rank by each kind of store. Ranks move between cores, so it is tried again now and then.
#pragma once
#include <cstdint>
#include <string>

namespace pycoll {

struct Findings {
  float flag_ns = 0;      // one way, to the farthest rank; 0: never probed
  float ordinary_us = 0;  // kProbedBytes both ways through bounce buffers, by each kind of store
  float streaming_us = 0;
  bool streams = false;  // into bounce buffers
};

// "a flag takes 26 ns to the farthest rank; 32 KiB both ways take 2.1 us by ordinary stores, ..."
std::string describe(const Findings& findings);

}  // namespace pycoll

// The measured cost of communication between this machine's cores: a flag's latency, and a copy with each kind of
// store. Ranks move between cores, so the probe is repeated periodically.
#pragma once
#include <cstdint>
#include <string>

namespace pycoll {

struct ProbeMeasurements {
  float flag_ns = 0;      // one way, to the farthest rank; 0: never probed
  float ordinary_us = 0;  // kProbedBytes both ways through bounce buffers, by each kind of store
  float streaming_us = 0;
  bool streams = false;  // into bounce buffers
};

// Formats findings: "a flag takes 26 ns to the farthest rank; 32 KiB both ways take 2.1 us by ordinary stores, ...".
std::string describe(const ProbeMeasurements& findings);

}  // namespace pycoll

// Ranks that this process has not heard for a while, for its log and its monitor. Any thread may call these.
#pragma once
#include <cstdint>
#include <string>
#include <vector>

namespace pycoll::trace {

// The latest silence of a rank.
struct Silence {
  enum class State : uint8_t { silent, heard, lost };
  int rank;  // the world rank
  std::string host;
  State state = State::silent;
  double seconds = 0;  // how long it has lasted
  uint64_t count = 0;  // how often this rank has been silent
};

// Records the start or end of a silence, and rings the alarm. `seconds` is how long the rank has been silent already.
void begin_silence(int rank, const std::string& host, double seconds);
void end_silence(int rank, Silence::State outcome);
std::vector<Silence> silences();

}  // namespace pycoll::trace

// What the mutation fuzzers share. They show most under `make asan`. PYCOLL_FUZZ_INPUTS sets how many inputs each one
// tries, PYCOLL_FUZZ_SEED the first seed; input i has seed + i, so a failure can be run again by itself.
#pragma once
#include <cstddef>
#include <cstring>
#include <random>
#include <vector>

#include "check.h"

namespace fuzz {

using Data = std::vector<std::byte>;

class Random {
 public:
  explicit Random(uint64_t seed) : engine_(seed) {}

  uint64_t bits() { return engine_(); }
  size_t below(size_t end) { return end ? bits() % end : 0; }
  bool one_in(size_t cases) { return below(cases) == 0; }

  Data bytes(size_t count) {
    Data data(count);
    for (size_t i = 0; i < count; i += 8) {
      const uint64_t word = bits();
      std::memcpy(&data[i], &word, std::min<size_t>(8, count - i));
    }
    return data;
  }

  // Another value for a length, a count or an offset: near the right one, or where arithmetic overflows.
  uint64_t instead_of(uint64_t value) {
    switch (below(6)) {
      case 0: return value + below(9) - 4;
      case 1: return below(2 * value + 2);
      case 2: return value ^ uint64_t(1) << below(64);
      case 3: return (uint64_t(1) << below(64)) + below(3) - 1;
      case 4: return below(5) - 2;
      default: return bits();
    }
  }

  // Flips a bit, changes a word, cuts the end off, inserts bytes or removes some.
  void mutate(Data& data) {
    const size_t at = below(data.size()), kind = data.size() < 4 ? 3 : below(5);
    const auto place = data.begin() + ptrdiff_t(at);
    if (kind == 0) {
      *place ^= std::byte(1 << below(8));
    } else if (kind == 1) {
      std::byte* const to = &data[below(data.size() / 4) * 4];
      uint32_t word;
      std::memcpy(&word, to, sizeof word);
      word = uint32_t(instead_of(word));
      std::memcpy(to, &word, sizeof word);
    } else if (kind == 2) {
      data.resize(at);
    } else if (kind == 3) {
      const Data more = bytes(1 + below(32));
      data.insert(place, more.begin(), more.end());
    } else {
      data.erase(place, place + ptrdiff_t(below(std::min<size_t>(data.size() - at, 32) + 1)));
    }
  }

 private:
  std::mt19937_64 engine_;
};

inline uint64_t setting(const char* name, uint64_t otherwise) {
  const char* const text = std::getenv(name);
  return text && *text ? std::stoull(text) : otherwise;
}

// input(random) returns whether its input was accepted. A fuzzer that sees only one of both outcomes tests little.
inline void run(const std::function<bool(Random&)>& input) {
  const uint64_t first = setting("PYCOLL_FUZZ_SEED", 0), inputs = setting("PYCOLL_FUZZ_INPUTS", 3000);
  uint64_t accepted = 0;
  for (uint64_t seed = first; seed < first + inputs; ++seed) {
    Random random(seed);
    try {
      accepted += input(random);
    } catch (const std::exception& error) {
      throw check::Failed(pycoll::concat("seed ", seed, ": ", error.what()));
    }
  }
  std::puts(pycoll::concat("        ", inputs, " inputs, ", accepted, " accepted").c_str());
  CHECK(inputs < 100 || (accepted > inputs / 20 && accepted < inputs - inputs / 20));
}

}  // namespace fuzz

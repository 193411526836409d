// Two calls conflict if one writes a byte that the other uses.
#include <bitset>
#include <random>

#include "check.h"
#include "comm/footprint.h"

using namespace pycoll;

TEST("footprints of drawn lists conflict where their bytes do") {
  constexpr size_t kBytes = 256;
  std::byte memory[kBytes];
  std::mt19937 random(1);
  struct Drawn {
    Call call;
    std::bitset<kBytes> read, written;
  };
  const auto array = [&](std::bitset<kBytes>& used) {
    const size_t count = random() % (random() % 8 ? 6 : 60), begin = random() % (kBytes - count);
    for (size_t i = begin; i < begin + count; ++i) used.set(i);
    return Buffer{memory + begin, count, DType::u8};
  };
  const auto draw = [&] {
    Drawn drawn;
    drawn.call.kind = Kind::allreduce;
    for (size_t left = random() % 6; left > 0; --left) {
      drawn.call.pieces_in.push_back(array(drawn.read));
      drawn.call.pieces_out.push_back(array(drawn.written));
    }
    return drawn;
  };
  int conflicts = 0;
  for (int trial = 0; trial < 2000; ++trial) {
    const Drawn one = draw(), other = draw();
    const bool wanted = ((one.written & (other.read | other.written)) | (one.read & other.written)).any();
    CHECK(Footprint(one.call, 0).conflicts_with(Footprint(other.call, 0)) == wanted, "trial ", trial);
    conflicts += wanted;
  }
  CHECK(conflicts > 400 && conflicts < 1600, conflicts);
}

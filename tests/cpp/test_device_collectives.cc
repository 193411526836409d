// The collectives on memory of a device, on a device that does everything late (late_device.h).
#include "jobs.h"
#include "late_device.h"

namespace {

using namespace pycoll;
using jobs::run_all;

TEST("collectives on a device, through memory that ranks share") {
  late::LateDevice device(1);
  for (const int ranks : {1, 2, 3, 4}) run_all({ranks, {}}, true);
}

TEST("collectives on a device, over messages") {
  late::LateDevice device(2);
  for (const int ranks : {1, 2, 3}) run_all({.ranks = ranks, .queues = true}, true);
  run_all({3, {3}}, true);
}

TEST("collectives on a device, several nodes") {
  late::LateDevice device(3);
  run_all({4, {2, 2}}, true);
  run_all({5, {4, 1}}, true);
}

}  // namespace

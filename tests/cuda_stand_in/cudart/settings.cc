#include "settings.h"

#include <cstdlib>
#include <mutex>

#include "call.h"

namespace stand_in {
namespace {

double number(const char* name, double otherwise) {
  const char* const text = std::getenv(name);
  return text && *text ? std::strtod(text, nullptr) : otherwise;
}

Settings read() {
  Settings all;
  all.seed = uint64_t(number("STAND_IN_SEED", double(all.seed)));
  all.devices = int(number("STAND_IN_DEVICES", all.devices));
  all.driver = int(number("STAND_IN_DRIVER", all.driver));
  all.memory = size_t(number("STAND_IN_MEMORY", double(all.memory)));
  all.bus = number("STAND_IN_BUS", all.bus);
  all.races = number("STAND_IN_RACES", 0) != 0;
  all.no_ipc = number("STAND_IN_NO_IPC", 0) != 0;
  all.no_files = number("STAND_IN_NO_FILES", 0) != 0;
  all.no_peer = number("STAND_IN_NO_PEER", 0) != 0;
  all.capability = int(number("STAND_IN_CAPABILITY", all.capability));
  all.broken_peer = int(number("STAND_IN_BROKEN_PEER", all.broken_peer));
  all.other_address = number("STAND_IN_OTHER_ADDRESS", 0) != 0;
  all.one_queue = number("STAND_IN_ONE_QUEUE", 0) != 0;
  all.lazy = number("STAND_IN_LAZY", all.lazy) != 0;
  all.launches = size_t(number("STAND_IN_LAUNCHES", double(all.launches)));
  if (const char* const folder = std::getenv("STAND_IN_TURNS")) all.turns = folder;
  all.patience = std::chrono::seconds(int64_t(number("STAND_IN_PATIENCE", double(all.patience.count()))));
  return all;
}

std::mutex mutex;
Settings& current() {
  static Settings all = read();
  return all;
}

}  // namespace

Settings settings() {
  const std::lock_guard lock(mutex);
  return current();
}

}  // namespace stand_in

void stand_in_set(const char* name, const char* value) {
  const std::lock_guard lock(stand_in::mutex);
  setenv(name, value, 1);
  if (std::string_view(name) == "STAND_IN_FAIL") stand_in::plan_failures(value);
  stand_in::current() = stand_in::read();
}

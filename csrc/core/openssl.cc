#include "core/openssl.h"

#include <dlfcn.h>
#include <pthread.h>

#include <atomic>
#include <chrono>
#include <cstdlib>
#include <mutex>
#include <optional>
#include <thread>
#include <utility>

#include "core/deadline.h"
#include "core/error.h"

namespace pycoll::openssl {
namespace {

// Seconds that running calls get at exit. On a busy host, their threads may wait long for a core.
constexpr double kExitTimeout = 10;

std::mutex preference_mutex;
std::string preferred_file;
std::atomic<int> uses{0};
std::atomic<bool> exiting{false};

void end_uses() {
  exiting = true;
  for (const Deadline deadline = Deadline::after(kExitTimeout); uses > 0 && !deadline.passed();)
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
}

// Loads a library's functions, or nothing if one is missing. A handle finds the symbols of its dependencies too, so all
// come from one release.
std::optional<Library> functions_of(const std::string& file) {
  void* const handle = file.empty() ? nullptr : dlopen(file.c_str(), RTLD_NOW);
  if (!handle) return {};
  Library found;
#define PYCOLL_FIND(result, name, parameters) \
  if (!(found.name = reinterpret_cast<decltype(found.name)>(dlsym(handle, #name)))) return {};
  PYCOLL_OPENSSL_FUNCTIONS(PYCOLL_FIND)
#undef PYCOLL_FIND
  return found;
}

Library load_library() {
  const std::lock_guard lock(preference_mutex);
  for (const std::string& file :
       std::initializer_list<std::string>{preferred_file, "libssl.so.4", "libssl.so.3", "libssl.so.1.1"})
    if (const std::optional<Library> found = functions_of(file); found && found->OPENSSL_init_ssl(0, nullptr)) {
      std::atexit(end_uses);  // It runs before OpenSSL's own handler, which was registered earlier.
      pthread_atfork(nullptr, nullptr, [] { uses = 0; });  // A fork lacks the threads that were in a call.
      return *found;
    }
  throw TransportError(
      "secure: neither Python nor the system has a shared libssl, wanted OpenSSL 1.1.1 or newer "
      "(Debian: apt-get install libssl3)");
}

}  // namespace

void prefer(std::string file) {
  const std::lock_guard lock(preference_mutex);
  preferred_file = std::move(file);
}

const Library& library() {
  static const Library loaded = load_library();
  return loaded;
}

std::string take_error() {
  const char* const reason = library().ERR_reason_error_string(library().ERR_peek_error());
  library().ERR_clear_error();
  return reason ? reason : "no reason is given";
}

Use::Use() {
  ++uses;
  open_ = !exiting;
}

Use::~Use() {
  --uses;
}

}  // namespace pycoll::openssl

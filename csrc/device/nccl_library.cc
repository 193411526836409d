#include "device/nccl_library.h"

#include <dlfcn.h>

#include <cstdlib>
#include <utility>

#include "core/error.h"

namespace pycoll {
namespace {

constexpr const char* kName = "libnccl.so.2";
constexpr int kLeast = 21400;  // the first version with nonblocking communicators

std::function<std::vector<std::string>()> the_finder;

// Opens the library. A copy that torch or CuPy has loaded is preferred, since each copy has its own threads and memory.
void* open() {
  if (const char* const named = std::getenv("PYCOLL_NCCL"); named && *named) {
    const char* const home = std::getenv("HOME");
    const bool at_home = home && std::string_view(named).starts_with("~/");
    return dlopen(at_home ? concat(home, named + 1).c_str() : named, RTLD_NOW);
  }
  if (void* const loaded = dlopen(kName, RTLD_NOW | RTLD_NOLOAD)) return loaded;
  for (const std::string& file : the_finder ? the_finder() : std::vector<std::string>{})
    if (void* const library = dlopen(file.c_str(), RTLD_NOW)) return library;
  return dlopen(kName, RTLD_NOW);
}

struct Found {
  Nccl nccl{};
  std::string why;  // why it cannot be used
};

Found find() {
  Found found;
  void* const library = open();
  if (!library) {
    const char* const error = dlerror();
    found.why = concat("has none (", error ? error : kName, ")");
    return found;
  }
  const auto get = [&](auto& function, const char* name) {
    function = reinterpret_cast<std::decay_t<decltype(function)>>(dlsym(library, name));
    if (!function && found.why.empty()) found.why = concat("has one without ", name);
  };
  Nccl& nccl = found.nccl;
  get(nccl.get_version, "ncclGetVersion");
  if (nccl.get_version) nccl.get_version(&nccl.version);
  if (nccl.version < kLeast) {
    found.why = concat("has version ", version_name(nccl.version), ", wanted 2.14 or newer");
    return found;
  }
  get(nccl.get_unique_id, "ncclGetUniqueId");
  get(nccl.get_error_string, "ncclGetErrorString");
  get(nccl.get_last_error, "ncclGetLastError");
  get(nccl.comm_init, "ncclCommInitRankConfig");
  get(nccl.comm_get_async_error, "ncclCommGetAsyncError");
  get(nccl.comm_finalize, "ncclCommFinalize");
  get(nccl.comm_destroy, "ncclCommDestroy");
  get(nccl.comm_abort, "ncclCommAbort");
  get(nccl.group_start, "ncclGroupStart");
  get(nccl.group_end, "ncclGroupEnd");
  get(nccl.allreduce, "ncclAllReduce");
  get(nccl.reduce, "ncclReduce");
  get(nccl.reduce_scatter, "ncclReduceScatter");
  get(nccl.allgather, "ncclAllGather");
  get(nccl.broadcast, "ncclBroadcast");
  return found;
}

}  // namespace

std::string version_name(int version) {
  return concat(version / 10000, ".", version / 100 % 100, ".", version % 100);
}

const Nccl* find_nccl(std::string& why) {
  static const Found found = find();
  why = found.why;
  return found.why.empty() ? &found.nccl : nullptr;
}

void set_nccl_finder(std::function<std::vector<std::string>()> finder) {
  the_finder = std::move(finder);
}

}  // namespace pycoll

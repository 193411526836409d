// The part of NCCL's API that pycoll uses, loaded at the first operation that needs it. Types and values follow nccl.h,
// so that pycoll is compiled without it.
#pragma once
#include <climits>
#include <cstddef>
#include <functional>
#include <string>
#include <vector>

#include "core/device_runtime.h"

namespace pycoll {

struct Nccl {
  using Stream = DeviceRuntime::Stream;
  using Comm = struct ncclComm*;
  enum class Result : int { success = 0, in_progress = 7 };  // all others are errors
  enum class Type : int { i8, u8, i32, u32, i64, u64, f16, f32, f64, bf16 };
  enum class Op : int { sum, prod, max, min, avg };
  struct UniqueId {
    char bytes[128];
  };
  // ncclConfig_t as of version 2.14. A later library uses defaults for its newer fields.
  struct Config {
    size_t size = sizeof(Config);
    unsigned magic = 0xcafebeef, version = 21400;
    int blocking = 0, unused = INT_MIN;
  };

  Result (*get_version)(int* version);
  Result (*get_unique_id)(UniqueId* id);
  const char* (*get_error_string)(Result result);
  const char* (*get_last_error)(Comm comm);
  Result (*comm_init)(Comm* comm, int ranks, UniqueId id, int rank, Config* config);
  Result (*comm_get_async_error)(Comm comm, Result* state);
  Result (*comm_finalize)(Comm comm);
  Result (*comm_destroy)(Comm comm);
  Result (*comm_abort)(Comm comm);
  Result (*group_start)();
  Result (*group_end)();
  Result (*allreduce)(const void* in, void* out, size_t count, Type type, Op op, Comm comm, Stream stream);
  Result (*reduce)(const void* in, void* out, size_t count, Type type, Op op, int root, Comm comm, Stream stream);
  // Here and in allgather, `count` is that of one rank's chunk.
  Result (*reduce_scatter)(const void* in, void* out, size_t count, Type type, Op op, Comm comm, Stream stream);
  Result (*allgather)(const void* in, void* out, size_t count, Type type, Comm comm, Stream stream);
  Result (*broadcast)(const void* in, void* out, size_t count, Type type, int root, Comm comm, Stream stream);

  int version = 0;
};

// Formats a version number, such as 22304 as "2.23.4".
std::string version_name(int version);
// Loads NCCL, or returns null and sets `why` to "has none (...)" or to what is wrong with the library.
const Nccl* find_nccl(std::string& why);
// Sets the function that lists candidate files for the library. It is called once.
void set_nccl_finder(std::function<std::vector<std::string>()> finder);

}  // namespace pycoll

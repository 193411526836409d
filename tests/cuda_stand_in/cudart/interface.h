// What the stand-in has beside CUDA's own functions: for the CPU bodies of kernels, and for tests.
#pragma once
#include <cstddef>
#include <cstdint>

#define STAND_IN_API extern "C" __attribute__((visibility("default")))

// Of each device. Few, so that kernels that take as many blocks as fill a device go around their loops, and so that a
// grid whose blocks wait for each other must have asked how many of them are resident together.
inline constexpr uint32_t kProcessors = 4, kBlocksPerProcessor = 2;

// Runs `blocks` blocks of the kernel body at `body`; `seed` draws the order of their threads.
using RunBody = void (*)(const void* body, uint32_t blocks, uint64_t seed);

// Makes a body of `bytes` bytes known, under its type's name as typeid gives it.
STAND_IN_API void stand_in_add_body(const char* type, size_t bytes, RunBody run);
// The same body, compiled so that its accesses are known.
STAND_IN_API void stand_in_add_watched_body(const char* type, RunBody run);
// Called by a kernel all of whose threads wait for another one: lets other threads and processes run. False once this
// has taken too long.
STAND_IN_API bool stand_in_pause();
// The devices' compute capability, 75 for 7.5.
STAND_IN_API int stand_in_capability();

// Changes a variable of the environment that settings.h names.
STAND_IN_API void stand_in_set(const char* name, const char* value);
// As cudaFree, but waits for nothing: the memory is gone when the stream comes to it.
STAND_IN_API int stand_in_free(void* at, void* stream);
// Where the host finds `bytes` bytes of device memory, to read them when all streams that write them have come so far.
STAND_IN_API void* stand_in_host_address(const void* at, size_t bytes);
// Reports of this process go to `file` (a descriptor) in place of the standard error.
STAND_IN_API void stand_in_report_to(int file);
// Whether this process has a context on the device: whether some call needed one.
STAND_IN_API bool stand_in_has_context(int device);
// Kernels launched by this process.
STAND_IN_API uint64_t stand_in_launches();
// Bytes that have crossed the bus in copies and, with STAND_IN_RACES, in kernels. A kernel counts each address once.
STAND_IN_API uint64_t stand_in_bus_bytes(bool to_host);
// Bytes of device memory, or of pinned memory, that this process has: now, or the most since it last asked for that.
STAND_IN_API uint64_t stand_in_memory_bytes(bool pinned, bool peak);
// Calls of the runtime that this thread has made, by name, with a newline after each; and forgets them. The first time
// there are none: only from then on are they kept.
STAND_IN_API const char* stand_in_take_calls();
// Time slices at whose end a kernel of this process was waiting for another.
STAND_IN_API uint64_t stand_in_spent_slices();
// In a forked process: forgets what the parent did, so that devices can be used. CUDA has nothing like it: there, a
// child of a process that has used a device has none.
STAND_IN_API void stand_in_forget();

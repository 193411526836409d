// Who used which memory last, of devices and of the host where it is pinned: two accesses are reported that no stream,
// event or synchronization orders, whatever their order was this time.
//
// What host threads tell each other is not seen: what one of them has waited for is done for all. Memory that other
// processes use too is left out, since they may order what happens here.
#pragma once
#include <map>
#include <mutex>
#include <vector>

#include "stream.h"

namespace stand_in {

enum class Access { read, atomic_read, write, atomic_write };

class Accesses {
 public:
  // By the operation that this thread runs; addresses are those that callers know.
  void add(uintptr_t begin, uintptr_t end, Access how);
  // Memory begins anew.
  void forget(uintptr_t begin, uintptr_t end);

  // Kernels that pass a word to each other: what was done before it was stored is done for who loads it.
  void release(uintptr_t word);
  void acquire(uintptr_t word);

 private:
  struct Past {
    Access how;
    Ticket by;
    bool operator==(const Past&) const = default;
  };
  struct Span {
    uintptr_t end;
    std::vector<Past> past;
  };
  using Spans = std::map<uintptr_t, Span>;  // by where they begin

  void split(uintptr_t at);
  static void add(Span& span, uintptr_t begin, const Past& now);

  std::mutex mutex_;
  Spans spans_;
  std::map<uintptr_t, VectorClock> words_;
};

// Notes an access of the operation that this thread runs, if STAND_IN_RACES is set.
void note(const void* at, size_t bytes, Access how);
// Counts bytes of host memory that a device has accessed.
void note_bus(size_t bytes, Access how);

}  // namespace stand_in

// The barest exchange of private arrays between two processes, in each way there is: what sendrecv and alltoall can at
// best take. Arrays are written before each exchange and checked after it. Prints medians in microseconds.
#include <sys/uio.h>

#include <algorithm>
#include <chrono>
#include <cstring>
#include <stdexcept>

#include "core/copy.h"
#include "flags.h"
#include "forked.h"

namespace {

using pycoll::Stores;

constexpr size_t kPiece = 32 << 10, kPieces = 8, kHugePage = 2 << 20;
constexpr size_t kUncachedBytes = 8 << 20;  // From here on results are written past the caches.
constexpr int kRounds = 15, kFlags = 20;
enum Way { kOrdinary, kStreaming, kSingleCopy, kWays };

// What a rank shows its peer.
struct Side {
  alignas(128) std::atomic<uint64_t> filled{0};   // Pieces that it has written into its ring.
  alignas(128) std::atomic<uint64_t> emptied{0};  // Pieces that it has read from the peer's.
  alignas(128) pid_t pid;
  std::byte* array;
  alignas(4096) std::byte ring[kPieces][kPiece];
};

std::byte* map(size_t bytes, int sharing) {
  void* const at = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, sharing | MAP_ANONYMOUS, -1, 0);
  if (at == MAP_FAILED) throw std::runtime_error("no memory");
  return static_cast<std::byte*>(at);
}

void through_rings(Side& own, const Side& peer, std::byte* out, size_t bytes, Stores stores) {
  const Stores results = bytes >= kUncachedBytes ? Stores::streaming : Stores::ordinary;
  const uint64_t first = own.filled, end = first + bytes / kPiece;
  for (uint64_t sent = first, came = first; sent < end || came < end;) {
    if (sent < end && sent - peer.emptied.load(std::memory_order_acquire) < kPieces) {
      pycoll::copy_into(own.ring[sent % kPieces], own.array + (sent - first) * kPiece, kPiece, stores);
      own.filled.store(++sent, std::memory_order_release);
    }
    if (came < peer.filled.load(std::memory_order_acquire)) {
      pycoll::copy_into(out + (came - first) * kPiece, peer.ring[came % kPieces], kPiece, results);
      own.emptied.store(++came, std::memory_order_release);
    }
  }
}

void by_the_kernel(const Side& peer, std::byte* out, size_t bytes) {
  const iovec to{out, bytes}, from{peer.array, bytes};
  if (process_vm_readv(peer.pid, &to, 1, &from, 1, 0) != ssize_t(bytes))
    throw std::runtime_error("process_vm_readv is not permitted here");
}

void measure(Side* sides, Flags& flags, int rank, size_t bytes, bool huge) {
  Side &own = sides[rank], &peer = sides[1 - rank];
  const size_t mapped = 2 * (bytes + kHugePage);
  std::byte* const memory = map(mapped, MAP_PRIVATE);
  madvise(memory, mapped, huge ? MADV_HUGEPAGE : MADV_NOHUGEPAGE);
  own.pid = getpid(), own.array = memory + 16;  // NumPy's large arrays begin there.
  std::byte* const out = own.array + mapped / 2;
  std::vector<double> times[kWays + 1];  // The last ones are nanoseconds of a flag.
  for (int turn = 0; turn < kRounds * kWays; ++turn) {
    const int way = turn % kWays;
    std::memset(own.array, 2 * turn + rank, bytes);
    flags.meet(rank, 2);
    const auto before = std::chrono::steady_clock::now();
    for (int i = 0; i < kFlags; ++i) flags.meet(rank, 2);
    const auto begin = std::chrono::steady_clock::now();
    times[kWays].push_back(std::chrono::duration<double, std::nano>(begin - before).count() / kFlags);
    if (way == kSingleCopy)
      by_the_kernel(peer, out, bytes);
    else
      through_rings(own, peer, out, bytes, way == kStreaming ? Stores::streaming : Stores::ordinary);
    flags.meet(rank, 2);
    times[way].push_back(std::chrono::duration<double, std::micro>(std::chrono::steady_clock::now() - begin).count());
    if (size_t(std::count(out, out + bytes, std::byte(2 * turn + 1 - rank))) != bytes)
      throw std::runtime_error("the result is wrong");
  }
  munmap(memory, mapped);
  if (rank != 0) return;
  printf("%6zu KiB %6s", bytes >> 10, huge ? "huge" : "small");
  for (auto& each : times) {
    std::ranges::sort(each);
    printf(" %16.1f", each[each.size() / 2]);
  }
  printf("\n");
}

}  // namespace

int main() {
  Side* const sides = new (map(2 * sizeof(Side), MAP_SHARED)) Side[2];
  Flags* const flags = Flags::create();
  if (!flags) return perror("exchange: shared memory"), 1;
  printf("%10s %6s %16s %16s %16s %16s\n", "", "pages", "ring, ordinary", "ring, streaming", "single copy",
         "a flag, ns");
  fflush(stdout);
  return fork_ranks(2, [&](int rank) {
    alarm(120);  // Flags have no deadline, and the peer may have failed.
    for (const size_t kib : {64, 1 << 10, 16 << 10, 64 << 10}) measure(sides, *flags, rank, kib << 10, false);
    for (const size_t kib : {16 << 10, 64 << 10}) measure(sides, *flags, rank, kib << 10, true);
  });
}

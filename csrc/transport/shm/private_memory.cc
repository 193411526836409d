// Reading the private memory of a peer: whether all ranks can, when it pays, and doing so.
#include <sys/prctl.h>
#include <sys/uio.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <ctime>

#include "core/pages.h"
#include "transport/shm/shm.h"

namespace pycoll {
namespace {

// How long a process that is being killed may seem to live without its memory.
constexpr int kDyingMilliseconds = 1500;
// More than a channel holds, so that a send that fits still returns without its receiver.
constexpr size_t kLeastOffered = 1 << 20;

// Copies from another process's memory, which needs the same permission as a debugger.
bool read_process(pid_t pid, Bytes to, uint64_t from) {
  for (size_t done = 0; done < to.size();) {
    const iovec local{to.data() + done, to.size() - done};
    const iovec remote{reinterpret_cast<void*>(from + done), to.size() - done};
    const ssize_t bytes = process_vm_readv(pid, &local, 1, &remote, 1, 0);
    if (bytes <= 0) return false;
    done += size_t(bytes);
  }
  return true;
}

// Reads like read_process(), but avoids a slow case. The kernel's `rep movsb` takes three times as long on Zen 3 if the
// destination's page offset is less than a cache line above the source's. Such copies go through a cached buffer.
bool read_at_any_distance(pid_t pid, Bytes to, uint64_t from) {
  constexpr size_t kPage = 4096, kStagingBytes = 128 << 10;
  const auto distance = [from](const std::byte* at) { return (reinterpret_cast<uint64_t>(at) - from) % kPage; };
  if (to.size() < kStagingBytes || distance(to.data()) == 0 || distance(to.data()) >= shm::kLine)
    return read_process(pid, to, from);
  const auto storage = std::make_unique_for_overwrite<std::byte[]>(kStagingBytes + kPage);
  std::byte* const staging = storage.get() + (kPage + kPage / 2 - distance(storage.get())) % kPage;
  for (size_t at = 0; at < to.size(); at += kStagingBytes) {
    const size_t bytes = std::min(kStagingBytes, to.size() - at);
    if (!read_process(pid, {staging, bytes}, from + at)) return false;
    copy_into(to.data() + at, staging, bytes, Stores::streaming);
  }
  return true;
}

// Whether peers can read the array: not if this process has changed its user, or a driver has mapped the memory.
bool kernel_reads(ConstBytes array) {
  std::byte first;
  return prctl(PR_GET_DUMPABLE) == 1 &&
         (array.empty() || read_process(getpid(), {&first, 1}, reinterpret_cast<uint64_t>(array.data())));
}

}  // namespace

// The kernel pins each page that it reads, so on small pages its one copy costs as much as two of pycoll's. But those
// two need both ranks on a core at once.
bool ShmTransport::offers(ConstBytes array, bool exchanged) const {
  if (array.size() < kLeastOffered || !all_read_private_ || (chosen_ & shm::kNoSingleCopy)) return false;
  const bool pays =
      (chosen_ & shm::kSingleCopy) || (exchanged && (crowded_ || is_in_huge_page(&array[array.size() / 2])));
  return pays && kernel_reads(array);
}

// A sender that has a core, and nothing to receive, shares the work if the message goes through the ring.
bool ShmTransport::take_offer(Queue& queue, Bytes to, uint64_t from) {
  const auto has_offer = [this](const Queue* active) { return transfers_[active->tickets.front()].offered; };
  const bool wanted =
      crowded_ || (chosen_ & shm::kSingleCopy) || std::any_of(active_.begin(), active_.end(), has_offer);
  const bool taken = wanted && !queue.channel.withdrawn() && try_read(queue.peer, to, from) &&
                     !queue.channel.withdrawn() && !control_.is_gone(queue.peer);
  queue.channel.answer(taken);
  notify(queue);
  return taken;
}

bool ShmTransport::try_read(int peer, Bytes to, uint64_t from) const {
  const pid_t pid = control_.member(peer).process.pid;
  return read_at_any_distance(pid ? pid : getpid(), to, from);
}

void ShmTransport::read(int peer, Bytes to, uint64_t from) {
  if (control_.failed()) control_.failure()->raise();  // The peer may have reused its array.
  if (try_read(peer, to, from)) return;
  const int reason = errno;
  // A process that is being killed loses its memory a little before it is seen to be gone.
  for (int i = 0; i < kDyingMilliseconds && reason != EPERM; ++i) {
    control_.check({peer}, [] { return false; });
    const timespec rest{0, 1'000'000};
    nanosleep(&rest, nullptr);
  }
  throw TransportError(concat("shm: rank ", control_.world_rank(rank()), " could not read ", to.size(),
                              " bytes of rank ", control_.world_rank(peer), "'s memory: ", std::strerror(reason)));
}

// Tests whether this rank can read its peers' memory, after a barrier. In a large group each rank tests only the next,
// since the permission is transitive around the ring.
void ShmTransport::probe_reading() {
  probed_ = true;
  reads_private_ = true;
  for (int hop = 1; hop <= (many_ ? 1 : size()) && reads_private_; ++hop) {
    const int peer = (rank() + hop) % size();
    uint64_t value = 0;
    const uint64_t address = probe_flags_[peer].memory.load(std::memory_order_acquire);
    reads_private_ =
        address && try_read(peer, std::as_writable_bytes(std::span(&value, 1)), address) && value == address;
  }
}

// Enables the capabilities that all ranks have.
void ShmTransport::learn_abilities(Arrivals arrivals) {
  if (!probed_) probe_reading();
  uint8_t all_can = many_ ? tree_.summary().can : 0xff;
  for (int peer = 0; peer < size() && !many_; ++peer) all_can &= arrivals[peer].can;
  all_read_private_ = all_can & shm::kReadsPrivate;
  control_.set_all_reached(all_can & shm::kIsReached);
}

}  // namespace pycoll

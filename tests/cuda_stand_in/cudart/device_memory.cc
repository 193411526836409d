#include "device_memory.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>

#include "runtime.h"
#include "settings.h"

namespace stand_in {
namespace {

constexpr size_t kAlignment = 256;  // what CUDA promises, and no more
constexpr int kPoison = 0xff;

size_t round_up(size_t bytes, size_t to) {
  return (bytes + to - 1) / to * to;
}

void map(Pages pages, int access, int flags, int file, size_t offset = 0) {
  void* const wanted = reinterpret_cast<void*>(pages.begin);
  if (mmap(wanted, pages.bytes, access, flags | MAP_NORESERVE, file, off_t(offset)) != wanted)
    report(text("cannot map device memory at ", wanted, ": ", std::strerror(errno)), {});
}

void protect(Pages pages, int how) {
  void* const at = reinterpret_cast<void*>(pages.begin + DeviceMemory::kShadow);
  if (mprotect(at, pages.bytes, how)) report(text("mprotect of device memory: ", std::strerror(errno)), {});
}

}  // namespace

DeviceMemory::DeviceMemory() : random_(uint32_t(settings().seed)) {
  static bool mapped_before = false;  // by the process that this one was forked from
  const int fixed = mapped_before ? MAP_FIXED : MAP_FIXED_NOREPLACE;
  file_ = memfd_create("cuda_stand_in", MFD_CLOEXEC);
  if (file_ < 0 || ftruncate(file_, kBytes)) report(text("memfd_create: ", std::strerror(errno)), {});
  map({kBegin, kBytes}, PROT_NONE, fixed | MAP_PRIVATE | MAP_ANONYMOUS, -1);
  map({kBegin + kShadow, kBytes}, PROT_NONE, fixed | MAP_SHARED, file_);
  mapped_before = true;
}

Pages DeviceMemory::reserve(size_t bytes, int device) {
  open_context(device);
  const std::lock_guard lock(mutex_);
  const size_t wanted = round_up(bytes, kPage);
  refuse_if(wanted > settings().memory - std::min(settings().memory, used_[device]), cudaErrorMemoryAllocation);
  const Pages pages = place(wanted);
  used_[device] += wanted;
  note_memory(false, int64_t(wanted));
  return pages;
}

Pages DeviceMemory::place(size_t wanted) {
  // Half of the time an address comes back at once, as CUDA's do: who keeps something by address has to notice.
  const bool fresh = next_ + wanted + kPage <= kBegin + kBytes;
  if (const auto old = free_.find(wanted); old != free_.end() && (!fresh || random_() % 2)) {
    const Pages pages{old->second, wanted};
    free_.erase(old);
    return pages;
  }
  refuse_if(!fresh, cudaErrorMemoryAllocation);
  const Pages pages{next_, wanted};
  next_ += wanted + kPage;
  return pages;
}

void DeviceMemory::give_back(Pages pages, int device) {
  fallocate(file_, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, off_t(offset(pages)), off_t(pages.bytes + kPage));
  const std::lock_guard lock(mutex_);
  used_[device] -= pages.bytes;
  note_memory(false, -int64_t(pages.bytes));
  free_.emplace(pages.bytes, pages.begin);
}

Pages DeviceMemory::take_addresses(size_t bytes) {
  const std::lock_guard lock(mutex_);
  return place(bytes);
}

void DeviceMemory::map_pages(Pages pages, int file, size_t offset) {
  map({pages.begin + kShadow, pages.bytes}, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, file, offset);
}

void DeviceMemory::unmap_pages(Pages pages) {
  map({pages.begin + kShadow, pages.bytes}, PROT_NONE, MAP_SHARED | MAP_FIXED, file_, offset(pages));
  const std::lock_guard lock(mutex_);
  open_.erase(open_.lower_bound(pages.begin), open_.lower_bound(pages.begin + pages.bytes));
  free_.emplace(pages.bytes, pages.begin);
}

Allocation DeviceMemory::add(Allocation allocation, size_t bytes) {
  const std::lock_guard lock(mutex_);
  allocation.bytes = bytes;
  allocation.begin = allocation.pages.begin + allocation.pages.bytes - round_up(bytes, kAlignment);
  if (allocation.imported) open_[allocation.begin] = allocation;
  return living_[allocation.begin] = allocation;
}

std::optional<Allocation> DeviceMemory::remove(const void* at) {
  const std::lock_guard lock(mutex_);
  const auto found = living_.find(reinterpret_cast<uintptr_t>(at));
  if (found == living_.end()) return {};
  const Allocation allocation = found->second;
  living_.erase(found);
  return allocation;
}

void DeviceMemory::open(const Allocation& allocation) {
  const Pages& pages = allocation.pages;
  protect(pages, PROT_READ | PROT_WRITE);
  std::memset(reinterpret_cast<void*>(pages.begin + kShadow), kPoison, pages.bytes);
  {
    const std::lock_guard lock(mutex_);
    open_[allocation.begin] = allocation;
  }
  runtime().accesses.forget(pages.begin, pages.begin + pages.bytes);
  note(reinterpret_cast<void*>(allocation.begin), allocation.bytes, Access::write);
}

std::optional<Allocation> DeviceMemory::find_open(uintptr_t address) {
  const std::lock_guard lock(mutex_);
  const auto behind = open_.upper_bound(address);
  if (behind == open_.begin() || address >= std::prev(behind)->second.end()) return {};
  return std::prev(behind)->second;
}

void DeviceMemory::share(uintptr_t begin) {
  const std::lock_guard lock(mutex_);
  open_.at(begin).shared = true;
}

void DeviceMemory::close(const Allocation& allocation) {
  note(reinterpret_cast<void*>(allocation.begin), allocation.bytes, Access::write);
  const Pages& pages = allocation.pages;
  const auto untouched = [](uintptr_t begin, uintptr_t end) {
    const auto* const from = reinterpret_cast<const uint8_t*>(begin + kShadow);
    return std::all_of(from, from + (end - begin), [](uint8_t byte) { return byte == kPoison; });
  };
  if (!untouched(pages.begin, allocation.begin) || !untouched(allocation.end(), pages.begin + pages.bytes))
    report(text("something wrote beside ", allocation.bytes, " bytes of device memory, less than ", kAlignment,
                " bytes behind them or in front of them"),
           {allocation.made});
  if (Imports::has_reader(file_, offset(pages), pages.bytes))
    report(text("device memory at ", reinterpret_cast<void*>(allocation.begin),
                " is freed while another process has it open"),
           {allocation.made});
  protect(pages, PROT_NONE);
  const std::lock_guard lock(mutex_);
  open_.erase(allocation.begin);
}

std::optional<Allocation> DeviceMemory::find(const void* at) {
  const std::lock_guard lock(mutex_);
  const auto address = reinterpret_cast<uintptr_t>(at);
  auto behind = living_.upper_bound(address);
  if (behind == living_.begin()) return {};
  const Allocation& found = std::prev(behind)->second;
  return address <= found.end() ? std::optional(found) : std::nullopt;
}

Allocation DeviceMemory::want(const void* at, size_t bytes, const Call& call) {
  const auto found = find(at);
  if (!found) report(text(call.name, " got device memory at ", at, " that is not allocated, or no longer"), {call});
  const size_t there = found->end() - reinterpret_cast<uintptr_t>(at);
  if (bytes > there)
    report(text(call.name, " got ", bytes, " bytes of device memory at ", at, ", where ", there, " are allocated"),
           {call, found->made});
  return *found;
}

bool DeviceMemory::owns(uintptr_t address) const {
  return address >= kBegin && address < next_;
}

size_t DeviceMemory::used(int device) {
  const std::lock_guard lock(mutex_);
  return used_[device];
}

}  // namespace stand_in

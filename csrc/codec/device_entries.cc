#include "codec/device_entries.h"

#include <cstdlib>
#include <utility>

#include "codec/device_codec.h"
#include "codec/floats.h"
#include "core/late_release.h"

namespace pycoll::codec {
namespace {

constexpr size_t kPage = 4096;
constexpr size_t kThresholds = 4096, kThresholdBytes = 8;

// Returns the bytes of a list: its number of entries, then the indices and the values, each aligned to 16 bytes.
size_t list_bytes(size_t entries) {
  return 16 + 8 * kernels::round_up(entries, 4);
}
kernels::Entries entries_in(std::byte* list, size_t entries) {
  auto* const index = reinterpret_cast<uint32_t*>(list + 16);
  return {index, reinterpret_cast<float*>(index + kernels::round_up(entries, 4))};
}

}  // namespace

// This allocates twice the room, because the number of entries varies from call to call.
void DeviceEntries::reserve(size_t entries, Deadline deadline) {
  if (!used_) used_.emplace();
  used_->wait(deadline, "allreduce");
  if (list_bytes(entries) <= capacity_) return;
  release_pinned();
  const size_t bytes = kernels::round_up(2 * list_bytes(entries), kPage);
  std::unique_ptr<std::byte, void (*)(void*)> memory(static_cast<std::byte*>(std::aligned_alloc(kPage, bytes)), free);
  if (!memory) throw std::bad_alloc();
  mapped_ = device_runtime().pin(memory.get(), bytes);
  pinned_ = memory.release(), capacity_ = bytes;
}

// A device that is stuck may still use the memory when its communicator is dropped.
void DeviceEntries::release_pinned() {
  if (!pinned_) return;
  capacity_ = 0;
  const std::shared_ptr<std::byte> memory(std::exchange(pinned_, nullptr), [](std::byte* last) {
    if (has_device_runtime()) device_runtime().unpin(last);
    std::free(last);
  });
  if (has_device_runtime() && is_pending(*used_)) release_after(*workspace_.stream(), memory);
}

// A wrong threshold only costs time, so a slot is never cleared when another feedback gets it.
std::byte* DeviceEntries::threshold_of(const TopK& codec, const Feedback& feedback) {
  if (!codec.exact()) return nullptr;
  const bool is_new = thresholds_.capacity() == 0;
  const Bytes all = thresholds_.get(kThresholds * kThresholdBytes);
  if (is_new) device_runtime().fill(all.data(), std::byte{0}, all.size(), current_stream());
  if (slots_.size() == kThresholds) slots_.clear();
  return all.data() + slots_.try_emplace(&feedback, slots_.size()).first->second * kThresholdBytes;
}

EntryList DeviceEntries::select(const TopK& codec, ConstBuffer in, Buffer residual, const Feedback& feedback,
                                Deadline deadline) {
  const size_t k = codec.entries(in.count), bytes = list_bytes(k);
  reserve(k, deadline);
  std::byte* const list = workspace_.get(bytes + device_codecs().selection_bytes(in.count, k)).data();
  const auto choice = codec.exact() ? kernels::Choice::exact : kernels::Choice::near;
  device_codecs().select({in, floats(residual), k, choice, threshold_of(codec, feedback), list + bytes},
                         entries_in(list, k), reinterpret_cast<uint32_t*>(list), current_stream());
  device_runtime().copy(pinned_, list, bytes, current_stream());
  used_->record(current_stream());
  used_->wait(deadline, "allreduce");
  const size_t found = std::min<size_t>(k, *reinterpret_cast<const uint32_t*>(pinned_));
  const auto [index, value] = entries_in(pinned_, k);
  return {{index, index + found}, {value, value + found}};
}

// Copies entries to pinned memory. A kernel reads each only once and in order, so they need no copy on the device.
kernels::Entries DeviceEntries::upload(const EntryList& entries, Deadline deadline) {
  const size_t size = entries.index.size();
  reserve(size, deadline);
  std::ranges::copy(entries.index, entries_in(pinned_, size).index);
  std::ranges::copy(entries.value, entries_in(pinned_, size).value);
  return entries_in(mapped_, size);
}

void DeviceEntries::add(Buffer x, const EntryList& entries, Deadline deadline) {
  if (entries.index.empty()) return;
  device_codecs().add_entries(x, upload(entries, deadline), entries.index.size(), current_stream());
  used_->record(current_stream());
}

void DeviceEntries::put(Buffer x, const EntryList& entries, Deadline deadline) {
  device_codecs().put_entries(x, upload(entries, deadline), entries.index.size(), current_stream());
  used_->record(current_stream());
}

void DeviceEntries::trim(size_t keep) {
  workspace_.trim(keep);
  thresholds_.trim(keep);
}

}  // namespace pycoll::codec

// Moves entries between the host and a device's arrays of f32. Nothing else crosses the bus, and the memory is kept
// for the next call.
#pragma once
#include <map>
#include <optional>

#include "codec/entries.h"
#include "codec/feedback.h"

namespace pycoll::codec {

class DeviceEntries {
 public:
  // `stream` may be null if no function is called.
  explicit DeviceEntries(DeviceStream* stream) : workspace_(stream), thresholds_(stream) {}
  ~DeviceEntries() { release_pinned(); }

  // The operations of entries.h on a device's arrays. Only select() waits for its kernels, but each waits for those of
  // the call before.
  EntryList select(const TopK& codec, ConstBuffer in, Buffer residual, const Feedback& feedback, Deadline deadline);
  void add(Buffer x, const EntryList& entries, Deadline deadline);
  void put(Buffer x, const EntryList& entries, Deadline deadline);

  // Returns the device memory that keeps an exact selection's threshold for the next call with this feedback. It is
  // null for an approximate selection, whose result must depend on its input alone.
  std::byte* threshold_of(const TopK& codec, const Feedback& feedback);
  void trim(size_t keep);

 private:
  void reserve(size_t entries, Deadline deadline);
  kernels::Entries upload(const EntryList& entries, Deadline deadline);
  void release_pinned();

  Scratch workspace_, thresholds_;
  std::map<const Feedback*, size_t> slots_;  // in thresholds_
  std::byte* pinned_ = nullptr;
  std::byte* mapped_ = nullptr;      // the address of pinned_ for kernels
  size_t capacity_ = 0;              // bytes
  std::optional<DeviceEvent> used_;  // recorded after the last kernel that reads the pinned memory
};

}  // namespace pycoll::codec

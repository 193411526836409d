// Makes a process's idle groups release the buffers of their long calls. It has no thread: each long call checks the
// other groups. A host's shared buffer stays if the process has pinned or locked memory, as with RDMA.
#pragma once
#include <cstddef>
#include <functional>
#include <memory>

namespace pycoll {

class IdleBuffers {
 public:
  static constexpr size_t kLongCall = 256 << 10;  // elements

  // Any thread may call `release`, which returns false if the group is busy after all.
  explicit IdleBuffers(std::function<bool()> release);
  ~IdleBuffers() { close(); }

  // Marks this group as active, and releases idle ones. Call it before each long call, outside any operation.
  void note_use();
  // Unregisters the group, after which `release` is never called.
  void close();

 private:
  struct Group;
  const std::shared_ptr<Group> group_;
};

}  // namespace pycoll

// Makes a process's idle groups give back the buffers of their long calls. It has no thread: each long call looks at
// the other groups. A host's shared buffer stays if the process has pinned or locked memory, as with RDMA.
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

  // To be called before each long call of this group, outside any operation.
  void note_use();
  // `release` is not called once this has returned.
  void close();

 private:
  struct Group;
  const std::shared_ptr<Group> group_;
};

}  // namespace pycoll

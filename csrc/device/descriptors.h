// File descriptors on their way between processes. A process of another container is no debugger of this one, and need
// not see it in /proc: what passes them on is a socket. It takes them only from processes of the same user.
#pragma once
#include <cstdint>
#include <vector>

#include "core/deadline.h"

namespace pycoll {

// Who gets descriptors: a process, and the number of its inbox. In a form that can be sent.
struct InboxName {
  int64_t process = 0;
  uint64_t number = 0;
  bool operator==(const InboxName&) const = default;
};

class DescriptorInbox {
 public:
  DescriptorInbox();
  ~DescriptorInbox();
  DescriptorInbox(const DescriptorInbox&) = delete;
  DescriptorInbox& operator=(const DescriptorInbox&) = delete;

  InboxName name() const { return name_; }
  // Every peer calls this alike. Gives them `own`, and returns theirs in the order of `peers`, each to be closed by the
  // caller. Raises DeviceError, in a container that has its network for itself, too.
  std::vector<int> exchange(const std::vector<InboxName>& peers, int own, Deadline deadline);

 private:
  bool send(const InboxName& to, int descriptor) const;
  int receive(InboxName& from) const;

  InboxName name_;
  int socket_ = -1;
};

}  // namespace pycoll

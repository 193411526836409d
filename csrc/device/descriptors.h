// Passes file descriptors between processes of the same user over a Unix socket. That also works between containers,
// where a process has no ptrace rights over another and may not see it in /proc.
#pragma once
#include <cstdint>
#include <vector>

#include "core/deadline.h"

namespace pycoll {

// The address of a DescriptorInbox, in a form that can be sent: a process and the number of its inbox.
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
  // Sends `own` to all peers, which make the same call, and returns their descriptors in the order of `peers`. The
  // caller closes them. Raises DeviceError, also in a container with its own network namespace.
  std::vector<int> exchange(const std::vector<InboxName>& peers, int own, Deadline deadline);

 private:
  bool send(const InboxName& to, int descriptor) const;
  int receive(InboxName& from) const;

  InboxName name_;
  int socket_ = -1;
};

}  // namespace pycoll

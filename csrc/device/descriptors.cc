#include "device/descriptors.h"

#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <cstddef>
#include <cstring>
#include <string>
#include <thread>

#include "core/error.h"

namespace pycoll {
namespace {

struct Address {
  sockaddr_un name{};
  socklen_t bytes;

  // Builds an abstract socket address, which begins with a zero byte, has no file, and disappears with the socket.
  explicit Address(const InboxName& inbox) {
    const std::string text = concat("pycoll.", inbox.process, ".", inbox.number);
    name.sun_family = AF_UNIX;
    std::memcpy(name.sun_path + 1, text.data(), text.size());
    bytes = socklen_t(offsetof(sockaddr_un, sun_path) + 1 + text.size());
  }
  const sockaddr* get() const { return reinterpret_cast<const sockaddr*>(&name); }
};

// A datagram with the sender's name, and room for a descriptor and for the credentials that the kernel adds.
struct Letter {
  InboxName from;
  iovec text{&from, sizeof from};
  alignas(cmsghdr) char control[CMSG_SPACE(sizeof(int)) + CMSG_SPACE(sizeof(ucred))] = {};
  msghdr header{};

  Letter() {
    header.msg_iov = &text, header.msg_iovlen = 1;
    header.msg_control = control, header.msg_controllen = sizeof control;
  }
};

}  // namespace

DescriptorInbox::DescriptorInbox() {
  static std::atomic<uint64_t> last{0};
  name_ = {getpid(), ++last};
  socket_ = socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
  const Address address(name_);
  const int on = 1;
  PYCOLL_CHECK_AS(DeviceError,
                  socket_ >= 0 && setsockopt(socket_, SOL_SOCKET, SO_PASSCRED, &on, sizeof on) == 0 &&
                      bind(socket_, address.get(), address.bytes) == 0,
                  "no socket for device memory that processes share: ", std::strerror(errno));
}

DescriptorInbox::~DescriptorInbox() {
  if (socket_ >= 0) close(socket_);
}

// Sends a descriptor. Returns false if the peer's inbox is full.
bool DescriptorInbox::send(const InboxName& to, int descriptor) const {
  const Address address(to);
  Letter datagram;
  datagram.from = name_;
  datagram.header.msg_name = const_cast<sockaddr*>(address.get()), datagram.header.msg_namelen = address.bytes;
  datagram.header.msg_controllen = CMSG_SPACE(sizeof descriptor);
  cmsghdr* const rights = CMSG_FIRSTHDR(&datagram.header);
  rights->cmsg_level = SOL_SOCKET, rights->cmsg_type = SCM_RIGHTS, rights->cmsg_len = CMSG_LEN(sizeof descriptor);
  std::memcpy(CMSG_DATA(rights), &descriptor, sizeof descriptor);
  if (sendmsg(socket_, &datagram.header, MSG_NOSIGNAL) >= 0) return true;
  PYCOLL_CHECK_AS(DeviceError, errno == EAGAIN || errno == EINTR, "process ", to.process,
                  " cannot be given device memory: ", std::strerror(errno));
  return false;
}

// Returns a received descriptor, or -1. Any user may write to an abstract socket, so the sender's uid is checked.
int DescriptorInbox::receive(InboxName& from) const {
  Letter datagram;
  const ssize_t bytes = recvmsg(socket_, &datagram.header, MSG_CMSG_CLOEXEC);
  if (bytes < 0) return -1;
  bool same_user = false;
  std::vector<int> descriptors;
  for (cmsghdr* part = CMSG_FIRSTHDR(&datagram.header); part; part = CMSG_NXTHDR(&datagram.header, part)) {
    if (part->cmsg_type == SCM_CREDENTIALS) {
      ucred sender;
      std::memcpy(&sender, CMSG_DATA(part), sizeof sender);
      same_user = sender.uid == getuid();
    } else if (part->cmsg_type == SCM_RIGHTS) {
      for (size_t at = 0; CMSG_LEN(at + sizeof(int)) <= part->cmsg_len; at += sizeof(int))
        std::memcpy(&descriptors.emplace_back(), CMSG_DATA(part) + at, sizeof(int));
    }
  }
  from = datagram.from;
  if (same_user && bytes == ssize_t(sizeof from) && descriptors.size() == 1) return descriptors.front();
  for (const int descriptor : descriptors) close(descriptor);
  return -1;
}

std::vector<int> DescriptorInbox::exchange(const std::vector<InboxName>& peers, int own, Deadline deadline) {
  std::vector<int> all(peers.size(), -1);
  size_t sent = 0, received = 0;
  try {
    while (sent < peers.size() || received < peers.size()) {
      const bool has_sent = sent < peers.size() && send(peers[sent], own);
      sent += has_sent;
      InboxName from;
      const int descriptor = receive(from);
      const auto sender = std::ranges::find(peers, from);
      if (descriptor >= 0 && sender != peers.end() && all[size_t(sender - peers.begin())] < 0) {
        all[size_t(sender - peers.begin())] = descriptor;
        ++received;
        continue;
      }
      if (descriptor >= 0) close(descriptor);
      if (!has_sent) {
        PYCOLL_CHECK_AS(DeviceError, !deadline.passed(), "got the device memory of ", received, " of ", peers.size(),
                        " other processes of this user in time");
        std::this_thread::sleep_for(std::chrono::milliseconds(1));
      }
    }
  } catch (...) {
    for (const int descriptor : all)
      if (descriptor >= 0) close(descriptor);
    throw;
  }
  return all;
}

}  // namespace pycoll

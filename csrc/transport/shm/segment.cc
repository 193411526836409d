#include "transport/shm/segment.h"

#include <fcntl.h>
#include <linux/capability.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>

#include "core/error.h"
#include "transport/pidfd.h"

namespace pycoll {
namespace {

constexpr size_t kHugePage = 2 << 20;

// Duplicates a peer's descriptor without /proc (Linux 5.6), or returns -1. That needs a debugger's rights, which many
// systems give only to a process's ancestors.
int copy_descriptor(int pid, int fd) {
  const int process = open_pidfd(pid);
  if (process < 0) return -1;
  const int copy = copy_from_pidfd(process, fd);
  close(process);
  return copy;
}

// Returns the end of a sentence that names the limit, if this process has one.
std::string limit_to_raise(int resource, const char* name) {
  rlimit limit;
  if (getrlimit(resource, &limit) != 0 || limit.rlim_cur == RLIM_INFINITY) return "";
  return concat("; raise the limit on ", name, ", which is ", limit.rlim_cur, " bytes");
}

}  // namespace

int open_descriptor(int pid, int fd) {
  int own_fd = open(concat("/proc/", pid, "/fd/", fd).c_str(), O_RDWR | O_CLOEXEC | O_NONBLOCK | O_NOCTTY);
  const int reason = errno;
  if (own_fd < 0) own_fd = copy_descriptor(pid, fd);
  errno = reason;
  return own_fd;
}

std::shared_ptr<Segment> Segment::map(int fd, size_t bytes) {
  // Huge pages need an aligned address, so more is reserved and the excess is unmapped.
  void* at = MAP_FAILED;
  void* const reserved =
      mmap(nullptr, bytes + kHugePage, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (reserved != MAP_FAILED) {
    const auto first = reinterpret_cast<uintptr_t>(reserved), last = first + bytes + kHugePage;
    const auto page = size_t(sysconf(_SC_PAGESIZE));  // 64 KiB on some Arm machines
    const uintptr_t begin = (first + kHugePage - 1) / kHugePage * kHugePage,
                    end = begin + (bytes + page - 1) / page * page;
    at = mmap(reinterpret_cast<void*>(begin), bytes, PROT_READ | PROT_WRITE,
              MAP_FIXED | (fd < 0 ? MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE : MAP_SHARED), fd, 0);
    if (begin > first) munmap(reserved, begin - first);
    if (last > end) munmap(reinterpret_cast<void*>(end), last - end);
  }
  if (at == MAP_FAILED) {
    const int reason = errno;
    if (fd >= 0) close(fd);
    throw TransportError(concat("shared memory: mapping ", bytes, " bytes failed: ", std::strerror(reason),
                                limit_to_raise(RLIMIT_AS, "address space (ulimit -v)")));
  }
  madvise(at, bytes, MADV_HUGEPAGE);  // advice: systems that have none for this kind of memory ignore it
  return std::shared_ptr<Segment>(new Segment(static_cast<std::byte*>(at), bytes, fd));
}

std::shared_ptr<Segment> Segment::create(size_t bytes) {
  const int fd = memfd_create("pycoll", MFD_CLOEXEC);
  PYCOLL_CHECK_AS(TransportError, fd >= 0, "shared memory: memfd_create failed: ", std::strerror(errno));
  if (ftruncate(fd, off_t(bytes)) != 0) {
    const int reason = errno;
    close(fd);
    throw TransportError(concat("shared memory: ", bytes, " bytes cannot be allocated: ", std::strerror(reason),
                                limit_to_raise(RLIMIT_FSIZE, "the size of files (ulimit -f)")));
  }
  return map(fd, bytes);
}

std::shared_ptr<Segment> Segment::open(int pid, int fd, size_t bytes) {
  const std::string path = concat("/proc/", pid, "/fd/", fd);
  const int own_fd = open_descriptor(pid, fd), reason = errno;
  PYCOLL_CHECK_AS(
      TransportError, own_fd >= 0, "shared memory: opening ", path, " of a peer failed: ", std::strerror(reason),
      " (ranks that share memory must be dumpable, run as one user, and be allowed to read each other's /proc; "
      "leave the transport at auto, and change credentials before init)");
  struct stat status;
  if (fstat(own_fd, &status) != 0 || size_t(status.st_size) != bytes) {
    close(own_fd);
    throw TransportError(
        concat("shared memory: ", path, " is not the segment of ", bytes, " bytes that was announced"));
  }
  return map(own_fd, bytes);
}

// Opening /proc/PID/fd takes ptrace read access: CAP_SYS_PTRACE, or else a dumpable target with the caller's user,
// group and user namespace, and with no capability that the caller lacks.
std::string Segment::access_key() {
  struct stat user_namespace{};
  stat("/proc/self/ns/user", &user_namespace);
  __user_cap_header_struct header{_LINUX_CAPABILITY_VERSION_3, 0};
  __user_cap_data_struct caps[2]{};
  syscall(SYS_capget, &header, caps);
  const std::string user = concat(user_namespace.st_ino, ":", geteuid());
  if (caps[0].effective & (1u << CAP_SYS_PTRACE)) return user;
  uid_t uid[3]{};
  gid_t gid[3]{};
  getresuid(&uid[0], &uid[1], &uid[2]);
  getresgid(&gid[0], &gid[1], &gid[2]);
  const bool ids_agree = uid[0] == uid[1] && uid[1] == uid[2] && gid[0] == gid[1] && gid[1] == gid[2];
  const bool caps_agree = caps[0].effective == caps[0].permitted && caps[1].effective == caps[1].permitted;
  const int dumpable = prctl(PR_GET_DUMPABLE);  // A sandbox may refuse the call, which says nothing about access.
  if (!ids_agree || !caps_agree || (dumpable >= 0 && dumpable != 1)) return concat("pid:", getpid());
  return concat(user, ":", gid[0], ":", caps[0].permitted, ":", caps[1].permitted);
}

std::shared_ptr<Segment> Segment::local(size_t bytes) {
  return map(-1, bytes);
}

Segment::~Segment() {
  close_fd();
  munmap(data_, bytes_);
}

void Segment::detach(size_t offset, size_t bytes) {
  if (bytes == 0) return;
  void* const own = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (own != MAP_FAILED) {
    std::memcpy(own, data_ + offset, bytes);
    if (mremap(own, bytes, bytes, MREMAP_MAYMOVE | MREMAP_FIXED, data_ + offset) != MAP_FAILED) return;
  }
  throw TransportError(
      concat("shared memory: a copy of ", bytes, " bytes cannot be allocated: ", std::strerror(errno)));
}

void Segment::populate(size_t offset, size_t bytes) {
  constexpr int kPopulateWrite = 23;  // MADV_POPULATE_WRITE, which older headers lack
  const size_t before = offset % size_t(sysconf(_SC_PAGESIZE));
  madvise(data_ + offset - before, before + bytes, kPopulateWrite);
}

void Segment::discard(Bytes part) {
  const size_t page = size_t(sysconf(_SC_PAGESIZE)), offset = size_t(part.data() - data_);
  const size_t begin = (offset + page - 1) / page * page, end = (offset + part.size()) / page * page;
  if (begin < end) madvise(data_ + begin, end - begin, MADV_REMOVE);
}

void Segment::close_fd() {
  if (fd_ >= 0) close(fd_);
  fd_ = -1;
}

}  // namespace pycoll

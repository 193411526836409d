// Memory shared by the ranks of a node. It has no name: an anonymous file (memfd) that peers open through the creator's
// /proc entry, so that the kernel frees it with the last process that maps it, however that process ends.
#pragma once
#include <memory>
#include <string>

#include "core/bytes.h"

namespace pycoll {

// Opens a file that process `pid` of this node has open as `fd`. Returns -1 and sets errno if it cannot.
int open_descriptor(int pid, int fd);

class Segment {
 public:
  static std::shared_ptr<Segment> create(size_t bytes);
  // Maps the segment that process `pid` of this node created and still holds open as descriptor `fd`.
  static std::shared_ptr<Segment> open(int pid, int fd, size_t bytes);
  // Returns a key that is equal for processes of one host whose credentials let them open each other's segments.
  static std::string access_key();
  // Allocates ordinary memory of this process, for ranks that are its threads.
  static std::shared_ptr<Segment> local(size_t bytes);
  ~Segment();
  Segment(const Segment&) = delete;
  Segment& operator=(const Segment&) = delete;

  std::byte* data() const { return data_; }
  size_t bytes() const { return bytes_; }
  int fd() const { return fd_; }
  // Makes these whole pages private to this process. Their contents stay, and no further change is shared either way.
  void detach(size_t offset, size_t bytes);
  // Allocates and maps these pages at once, and leaves their contents. Before Linux 5.14 it does nothing.
  void populate(size_t offset, size_t bytes);
  // Frees the whole pages of this part in all processes. Their contents are undefined afterwards.
  void discard(Bytes part);
  // Closes the descriptor and keeps the mapping. Call it once every peer has opened the segment.
  void close_fd();

 private:
  Segment(std::byte* data, size_t bytes, int fd) : data_(data), bytes_(bytes), fd_(fd) {}
  static std::shared_ptr<Segment> map(int fd, size_t bytes);
  std::byte* data_;
  size_t bytes_;
  int fd_;
};

}  // namespace pycoll

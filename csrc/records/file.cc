#include "records/file.h"

#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>

#include "core/error.h"

namespace pycoll::records {
namespace {

constexpr size_t kChunk = ChunkCipher::kChunk, kStored = ChunkCipher::kStored;
constexpr size_t kChunksAtOnce = 24;  // Their buffers stay below the size that malloc maps anew each time.

int open_unnamed(const std::string& folder) {
  const int fd = open(folder.c_str(), O_TMPFILE | O_RDWR | O_CLOEXEC, 0600);
  if (fd >= 0) return fd;
  std::string path = folder + "/pycoll-XXXXXX";  // a file system without O_TMPFILE
  const int named = mkostemp(path.data(), O_CLOEXEC);
  PYCOLL_CHECK(named >= 0, "mapreduce: cannot write to ", folder, ": ", std::strerror(errno));
  unlink(path.c_str());
  return named;
}

}  // namespace

File::File(const Folder& folder)
    : folder_(folder.path),
      cipher_(folder.storage == Storage::encrypted ? std::make_unique<ChunkCipher>() : nullptr),
      fd_(open_unnamed(folder.path)) {}

File::~File() {
  close(fd_);
}

void File::append(std::string_view bytes) {
  if (cipher_) return append_encrypted(bytes);
  write_stored(bytes_, bytes);
  bytes_ += bytes.size();
}

size_t File::read(size_t from, char* to, size_t bytes) const {
  if (cipher_)
    read_encrypted(from, to, bytes);
  else
    read_stored(from, to, bytes);
  return bytes;
}

void File::write_stored(size_t at, std::string_view bytes) {
  while (!bytes.empty()) {
    const ssize_t written = pwrite(fd_, bytes.data(), bytes.size(), off_t(at));
    if (written < 0 && errno == EINTR) continue;
    PYCOLL_CHECK_AS(Error, written > 0, "mapreduce: cannot write ", bytes.size(), " bytes to ", folder_, ": ",
                    std::strerror(errno));
    at += size_t(written);
    bytes.remove_prefix(size_t(written));
  }
}

void File::read_stored(size_t from, char* to, size_t bytes) const {
  for (size_t done = 0; done < bytes;) {
    const ssize_t got = pread(fd_, to + done, bytes - done, off_t(from + done));
    if (got < 0 && errno == EINTR) continue;
    PYCOLL_CHECK_AS(Error, got > 0, "mapreduce: cannot read ", bytes - done, " bytes of a file in ", folder_, ": ",
                    got < 0 ? std::strerror(errno) : "it is cut off");
    done += size_t(got);
  }
}

void File::append_encrypted(std::string_view bytes) {
  PYCOLL_CHECK_AS(Error, cipher_->chunks() == bytes_ / kChunk, "mapreduce: an earlier write to ", folder_, " failed");
  for (std::string plain; !bytes.empty();) {
    const std::string_view piece = bytes.substr(0, kChunksAtOnce * kChunk - tail_.size());
    plain.assign(tail_).append(piece);
    const size_t whole = plain.size() / kChunk * kChunk;
    write_stored(bytes_ / kChunk * kStored, cipher_->encrypt({plain.data(), whole}));
    tail_.assign(plain, whole);
    bytes_ += piece.size();
    bytes.remove_prefix(piece.size());
  }
}

void File::read_encrypted(size_t from, char* to, size_t bytes) const {
  PYCOLL_CHECK_AS(Error, from <= bytes_ && bytes <= bytes_ - from, "mapreduce: cannot read ", bytes,
                  " bytes from byte ", from, " of a file that has ", bytes_);
  const size_t end = from + bytes, on_disk = bytes_ - tail_.size(), stop = std::min(end, on_disk);
  for (std::string stored; from < stop;) {
    const size_t first = from / kChunk, count = std::min(kChunksAtOnce, (stop - 1) / kChunk + 1 - first);
    stored.resize(count * kStored);
    read_stored(first * kStored, stored.data(), stored.size());
    const size_t genuine = cipher_->decrypt(first, stored);
    PYCOLL_CHECK_AS(Error, genuine == count, "mapreduce: an encrypted file in ", folder_,
                    " is damaged: its bytes from ", (first + genuine) * kStored,
                    " on were changed, reordered, or taken from another file");
    for (size_t i = 0; i < count; ++i) {
      const size_t copied = stored.copy(to, std::min(kChunk - from % kChunk, stop - from), i * kStored + from % kChunk);
      from += copied;
      to += copied;
    }
  }
  if (from < end) tail_.copy(to, end - from, from - on_disk);
}

}  // namespace pycoll::records

#include "records/file.h"

#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>

#include "core/error.h"
#include "kernels/checksum.h"

namespace pycoll::records {
namespace {

constexpr size_t kChunk = ChunkCipher::kChunk, kChecked = kChunk + sizeof(uint32_t);
constexpr size_t kChunksAtOnce = 24;  // Their buffers stay below the size that malloc maps anew each time.

int open_unnamed(const std::string& folder) {
  const int fd = open(folder.c_str(), O_TMPFILE | O_RDWR | O_CLOEXEC, 0600);
  if (fd >= 0) return fd;
  std::string path = folder + "/pycoll-XXXXXX";  // the fallback for a file system without O_TMPFILE
  const int named = mkostemp(path.data(), O_CLOEXEC);
  PYCOLL_CHECK(named >= 0, "mapreduce: cannot write to ", folder, ": ", std::strerror(errno));
  unlink(path.c_str());
  return named;
}

// Returns a chunk's checksum plus its number, so that a misplaced chunk fails the check.
uint32_t checksum_of_chunk(size_t number, const char* chunk) {
  return kernels::checksum(std::as_bytes(std::span(chunk, kChunk))) + uint32_t(number);
}

// Returns whole chunks from number `first` on, each followed by its checksum.
std::string with_checksums(size_t first, std::string_view plain) {
  std::string stored;
  stored.reserve(plain.size() / kChunk * kChecked);
  for (size_t at = 0; at < plain.size(); at += kChunk) {
    const uint32_t sum = checksum_of_chunk(first + at / kChunk, &plain[at]);
    stored.append(plain, at, kChunk).append(reinterpret_cast<const char*>(&sum), sizeof sum);
  }
  return stored;
}

// Returns how many stored chunks come before one whose checksum does not match.
size_t intact_chunks(size_t first, std::string_view stored) {
  size_t done = 0;
  for (; done < stored.size() / kChecked; ++done) {
    const uint32_t sum = checksum_of_chunk(first + done, &stored[done * kChecked]);
    if (std::memcmp(&sum, &stored[done * kChecked + kChunk], sizeof sum) != 0) break;
  }
  return done;
}

}  // namespace

File::File(const Folder& folder)
    : folder_(folder.path),
      cipher_(folder.storage == Storage::encrypted ? std::make_unique<ChunkCipher>() : nullptr),
      fd_(open_unnamed(folder.path)) {}

File::~File() {
  close(fd_);
}

size_t File::stored_chunk() const {
  return cipher_ ? ChunkCipher::kStored : kChecked;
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

void File::append(std::string_view bytes) {
  PYCOLL_CHECK_AS(Error, !cipher_ || cipher_->chunks() == bytes_ / kChunk, "mapreduce: an earlier write to ", folder_,
                  " failed");
  for (std::string plain; !bytes.empty();) {
    const std::string_view piece = bytes.substr(0, kChunksAtOnce * kChunk - tail_.size());
    plain.assign(tail_).append(piece);
    const size_t whole = plain.size() / kChunk * kChunk;
    const std::string_view chunks(plain.data(), whole);
    const size_t first = bytes_ / kChunk;
    write_stored(first * stored_chunk(), cipher_ ? cipher_->encrypt(chunks) : with_checksums(first, chunks));
    tail_.assign(plain, whole);
    bytes_ += piece.size();
    bytes.remove_prefix(piece.size());
  }
}

size_t File::read(size_t from, char* to, size_t bytes) const {
  PYCOLL_CHECK_AS(Error, from <= bytes_ && bytes <= bytes_ - from, "mapreduce: cannot read ", bytes,
                  " bytes from byte ", from, " of a file that has ", bytes_);
  const size_t end = from + bytes, on_disk = bytes_ - tail_.size(), stop = std::min(end, on_disk);
  const size_t step = stored_chunk();
  for (std::string stored; from < stop;) {
    const size_t first = from / kChunk, count = std::min(kChunksAtOnce, (stop - 1) / kChunk + 1 - first);
    stored.resize(count * step);
    read_stored(first * step, stored.data(), stored.size());
    const size_t genuine = cipher_ ? cipher_->decrypt(first, stored) : intact_chunks(first, stored);
    PYCOLL_CHECK_AS(Error, genuine == count, "mapreduce: a file in ", folder_, " is damaged: its bytes from ",
                    (first + genuine) * step, " on were changed, reordered, or taken from another file");
    for (size_t i = 0; i < count; ++i) {
      const size_t copied = stored.copy(to, std::min(kChunk - from % kChunk, stop - from), i * step + from % kChunk);
      from += copied;
      to += copied;
    }
  }
  if (from < end) tail_.copy(to, end - from, from - on_disk);
  return bytes;
}

}  // namespace pycoll::records

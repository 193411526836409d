// An unnamed temporary file, which is appended to and read at any offset. Each chunk has a checksum, or is encrypted.
#pragma once
#include <memory>
#include <string>
#include <string_view>
#include <utility>

#include "records/chunk_cipher.h"

namespace pycoll::records {

enum class Storage { plain, encrypted };

// The directory in which files are created, and whether they are encrypted.
struct Folder {
  Folder(std::string path, Storage storage = Storage::plain) : path(std::move(path)), storage(storage) {}
  Folder(const char* path) : Folder(std::string(path)) {}
  std::string path;
  Storage storage;
};

class File {
 public:
  explicit File(const Folder& folder);
  ~File();
  File(const File&) = delete;
  File& operator=(const File&) = delete;
  void append(std::string_view bytes);
  size_t read(size_t from, char* to, size_t bytes) const;  // raises if the bytes are missing or damaged
  size_t bytes() const { return bytes_; }

 private:
  void write_stored(size_t at, std::string_view bytes);
  void read_stored(size_t from, char* to, size_t bytes) const;
  size_t stored_chunk() const;

  std::string folder_;
  std::unique_ptr<ChunkCipher> cipher_;
  std::string tail_;  // What does not fill a chunk stays in memory.
  int fd_;
  size_t bytes_ = 0;
};

}  // namespace pycoll::records

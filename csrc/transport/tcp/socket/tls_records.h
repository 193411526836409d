// Follows the headers of incoming TLS records (RFC 8446, 5.1), since OpenSSL does not tell how much it has of one.
#pragma once
#include <algorithm>
#include <cstdint>

#include "core/bytes.h"

namespace pycoll::tcp {

class IncomingRecords {
 public:
  // Takes the next bytes that were read from the socket.
  void follow(ConstBytes got) {
    while (!got.empty()) {
      const bool in_header = got_ < kHeaderBytes;
      if (in_header) length_ = uint16_t(length_ << 8 | uint8_t(got.front()));
      const size_t taken = in_header ? 1 : std::min(got.size(), kHeaderBytes + length_ - got_);
      got = got.subspan(taken);
      if ((got_ += taken) == kHeaderBytes + length_) got_ = 0;
    }
  }

  // Returns a lower bound on the bytes that must arrive before `plain` can be decrypted, once whole records are read.
  size_t bytes_before(size_t plain) const {
    return std::max(got_ < kHeaderBytes ? got_ : kHeaderBytes + length_, plain) - got_;
  }

 private:
  static constexpr size_t kHeaderBytes = 5;

  size_t got_ = 0;       // the bytes received of the current record, with its header
  uint16_t length_ = 0;  // It is in the last two bytes of that header.
};

}  // namespace pycoll::tcp

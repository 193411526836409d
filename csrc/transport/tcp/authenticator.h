// Signs a rank's hellos with the link's key, and accepts each hello of the other ranks once. The proof covers sender,
// receiver and a serial number, so a copy is worth nothing anywhere, and no round trip is needed. See docs/wire.md.
#pragma once
#include <atomic>
#include <vector>

#include "core/hmac.h"
#include "transport/tcp/hello.h"
#include "transport/tcp/serials.h"

namespace pycoll::tcp {

// The same on all ranks of a link, and never used for another link: serial numbers begin anew with each.
using Key = Digest;

class Authenticator {
 public:
  Authenticator(const Key& key, int rank, int size) : hmac_(key), rank_(rank), pairs_(size_t(size)) {}

  int rank() const { return rank_; }
  // The hello with this rank as its sender, the next serial number, and the proof. Any thread may call it.
  Hello sign(Hello hello, int to);
  // Whether a rank has signed it for this one, and it is new. One thread at a time may call it.
  bool accept(const Hello& hello);

  // What proves to the sender of a hello that it has reached this rank.
  Hello answer(const Hello& hello) const;
  bool is_answer(const Hello& answer, const Hello& hello) const;

 private:
  // Heartbeats are counted apart, since each one that is lost would leave a gap among the connections.
  struct Pair {
    std::atomic<uint64_t> connections_signed{0}, heartbeats_signed{0};
    Serials connections_seen;
    uint64_t last_heartbeat = 0;
  };

  bool is_authentic(const Hello& hello) const;

  const Hmac hmac_;
  const int rank_;
  std::vector<Pair> pairs_;  // by the other rank
};

}  // namespace pycoll::tcp

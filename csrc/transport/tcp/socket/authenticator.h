// Signs a rank's hellos with the link's key, and accepts each hello of the other ranks once. The proof covers sender,
// receiver and a serial number, so a copy is worth nothing anywhere, and no round trip is needed. See
// docs/internals/wire.md.
//
// With TLS the link's key only tells links apart, since a rank that is expelled has it too. A rank is then known by the
// subject that is pinned for it, and signs its heartbeats with a key that only their receiver gets.
#pragma once
#include <memory>
#include <vector>

#include "core/hmac.h"
#include "transport/tcp/socket/hello.h"
#include "transport/tcp/socket/serials.h"
#include "transport/tcp/socket/socket.h"

namespace pycoll::tcp {

// The key that all ranks of a link share. It is never reused, since serial numbers restart with each link.
using Key = Digest;

class Authenticator {
 public:
  // The number of 64-bit words in which a heartbeat key is sent.
  static constexpr uint32_t kKeyWords = sizeof(Key) / sizeof(uint64_t);

  Authenticator(const Key& key, int rank, int size, std::shared_ptr<const TlsContext> tls = nullptr);

  // Makes room for ranks that join.
  void grow(int size);

  int rank() const { return rank_; }
  int size() const { return int(pairs_.size()); }
  // Returns the TLS context, or null for a plaintext link.
  const TlsContext* tls() const { return tls_.get(); }
  // Returns the hello with this rank as its sender, the next serial number, and the proof.
  Hello sign(Hello hello, int to);
  // Accepts a hello if a rank has signed it for this one and it is no replay.
  bool accept(const Hello& hello);

  // Returns the signed answer, which proves to the hello's sender that it has reached this rank.
  Hello answer(const Hello& hello, uint32_t detail = 0) const;
  bool is_answer(const Hello& answer, const Hello& hello) const;

  // Whether the other end of the socket may be that rank, by its certificate.
  bool may_be(int rank, const Socket& socket) const;
  // Stores the certificate of a socket whose other end has proven to be that rank.
  void remember(int rank, const Socket& socket);
  // Sets the certificate of a rank that has not connected yet. A rank's subject never changes.
  void pin(int rank, const PeerCertificate& announced);
  // Starts refusing ranks without a pinned subject. Until then, a rank's first connection sets its subject.
  void require_pins() { requires_pins_ = true; }
  uint64_t certificate_changes() const { return certificate_changes_; }
  // Returns the latest certificate that the rank has shown, else the pinned one, or "".
  const std::string& certificate(int rank) const { return pairs_[size_t(rank)].known.certificate; }
  // Returns a word of the key that signs heartbeats to a rank; learn_key_word() collects the key of those from it.
  uint64_t key_word(int to, uint32_t index) const { return pairs_[size_t(to)].own_key[index]; }
  void learn_key_word(int from, uint64_t word);

 private:
  using KeyWords = std::array<uint64_t, kKeyWords>;
  // The state shared with one rank. Heartbeats have their own serial numbers, since lost ones would leave gaps.
  struct Pair {
    uint64_t connections_signed = 0, heartbeats_signed = 0;
    Serials connections_seen;
    uint64_t last_heartbeat = 0;
    PeerCertificate known;
    bool has_connected = false;
    KeyWords own_key{}, other_key{};
    uint32_t learned = 0;  // words of the other's key
  };

  Digest proof_of(const Hello& hello) const;
  bool is_authentic(const Hello& hello) const;

  const Key key_;
  const Hmac hmac_;
  const std::shared_ptr<const TlsContext> tls_;
  const int rank_;
  std::vector<Pair> pairs_;  // by the other rank
  bool requires_pins_ = false;
  uint64_t certificate_changes_ = 0;
};

}  // namespace pycoll::tcp

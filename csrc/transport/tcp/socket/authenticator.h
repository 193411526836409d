// Signs a rank's hellos with the link's key, and accepts each hello of the other ranks once. The proof covers sender,
// receiver and a serial number, so a copy is worth nothing anywhere, and no round trip is needed. See docs/wire.md.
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

// The same on all ranks of a link, and never used for another link: serial numbers begin anew with each.
using Key = Digest;

class Authenticator {
 public:
  // A key for heartbeats travels in so many words.
  static constexpr uint32_t kKeyWords = sizeof(Key) / sizeof(uint64_t);

  Authenticator(const Key& key, int rank, int size, std::shared_ptr<const TlsContext> tls = nullptr);

  // Makes room for ranks that join.
  void grow(int size);

  int rank() const { return rank_; }
  int size() const { return int(pairs_.size()); }
  // Null for a link in clear.
  const TlsContext* tls() const { return tls_.get(); }
  // The hello with this rank as its sender, the next serial number, and the proof.
  Hello sign(Hello hello, int to);
  // Whether a rank has signed it for this one, and it is new.
  bool accept(const Hello& hello);

  // What proves to the sender of a hello that it has reached this rank.
  Hello answer(const Hello& hello, uint32_t detail = 0) const;
  bool is_answer(const Hello& answer, const Hello& hello) const;

  // Whether the other end of the socket may be that rank, by its certificate.
  bool may_be(int rank, const Socket& socket) const;
  // It has proven to be that rank.
  void remember(int rank, const Socket& socket);
  // Sets the certificate of a rank that has not connected yet. A rank's subject never changes.
  void pin(int rank, const PeerCertificate& announced);
  // From now on, a rank without a subject is refused. Before, its first connection sets the subject.
  void require_pins() { requires_pins_ = true; }
  uint64_t certificate_changes() const { return certificate_changes_; }
  // The latest that the rank has shown, else the one that is pinned, or "".
  const std::string& certificate(int rank) const { return pairs_[size_t(rank)].known.certificate; }
  // Of the key that signs the heartbeats to a rank, and from it.
  uint64_t key_word(int to, uint32_t index) const { return pairs_[size_t(to)].own_key[index]; }
  void learn_key_word(int from, uint64_t word);

 private:
  using KeyWords = std::array<uint64_t, kKeyWords>;
  // Heartbeats are counted apart, since each one that is lost would leave a gap among the connections.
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

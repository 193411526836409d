#include "transport/tcp/socket/authenticator.h"

#include "core/error.h"

namespace pycoll::tcp {

Authenticator::Authenticator(const Key& key, int rank, int size, std::shared_ptr<const TlsContext> tls)
    : key_(key), hmac_(key), tls_(std::move(tls)), rank_(rank) {
  grow(size);
}

void Authenticator::grow(int size) {
  const size_t before = pairs_.size();
  pairs_.resize(size_t(size));
  if (!tls_) return;
  for (Pair& pair : std::span(pairs_).subspan(before))
    PYCOLL_CHECK_AS(TransportError,
                    openssl::library().RAND_bytes(reinterpret_cast<openssl::Octet*>(&pair.own_key), sizeof(Key)) == 1,
                    "secure: rank ", rank_, " got no random bytes: ", openssl::take_error());
}

Hello Authenticator::sign(Hello hello, int to) {
  Pair& pair = pairs_[size_t(to)];
  hello.from = rank_;
  hello.to = to;
  hello.serial = ++(hello.purpose == Hello::Purpose::alive ? pair.heartbeats_signed : pair.connections_signed);
  hello.proof = proof_of(hello);
  return hello;
}

bool Authenticator::accept(const Hello& hello) {
  if (hello.purpose == Hello::Purpose::answer || !is_authentic(hello)) return false;
  Pair& pair = pairs_[size_t(hello.from)];
  if (hello.purpose != Hello::Purpose::alive) return pair.connections_seen.insert(hello.serial);
  if (hello.serial <= pair.last_heartbeat) return false;  // one that was overtaken says nothing new
  pair.last_heartbeat = hello.serial;
  return true;
}

Hello Authenticator::answer(const Hello& hello, uint32_t detail) const {
  Hello answer;
  answer.purpose = Hello::Purpose::answer;
  answer.from = rank_;
  answer.to = hello.from;
  answer.serial = hello.serial;
  answer.detail = detail;
  answer.proof = proof_of(answer);
  return answer;
}

bool Authenticator::is_answer(const Hello& answer, const Hello& hello) const {
  return answer.purpose == Hello::Purpose::answer && answer.from == hello.to && answer.serial == hello.serial &&
         is_authentic(answer);
}

bool Authenticator::may_be(int rank, const Socket& socket) const {
  if (!tls_) return true;
  if (rank < 0 || rank >= int(pairs_.size())) return false;
  const std::string& known = pairs_[size_t(rank)].known.subject;
  return known.empty() ? !requires_pins_ : known == socket.tls()->peer().subject;
}

void Authenticator::remember(int rank, const Socket& socket) {
  if (!tls_) return;
  Pair& pair = pairs_[size_t(rank)];
  certificate_changes_ += pair.known.certificate != socket.tls()->peer().certificate;
  pair.known = socket.tls()->peer();
  pair.has_connected = true;
}

void Authenticator::pin(int rank, const PeerCertificate& announced) {
  Pair& pair = pairs_.at(size_t(rank));
  if (rank == rank_ || pair.has_connected) return;
  if (!pair.known.subject.empty() && pair.known.subject != announced.subject) return;
  pair.known = announced;
  ++certificate_changes_;
}

void Authenticator::learn_key_word(int from, uint64_t word) {
  if (Pair& pair = pairs_[size_t(from)]; pair.learned < kKeyWords) pair.other_key[pair.learned++] = word;
}

// Computes a hello's HMAC, which is all zeros if OpenSSL fails.
Digest Authenticator::proof_of(const Hello& hello) const {
  if (!tls_) return hmac_.of(hello.signed_bytes());
  const void* key = &key_;
  if (hello.purpose == Hello::Purpose::alive)
    key = hello.from == rank_ ? &pairs_[size_t(hello.to)].own_key : &pairs_[size_t(hello.from)].other_key;
  const openssl::Library& ssl = openssl::library();
  Digest proof{};
  if (const openssl::Use use; use)
    ssl.HMAC(ssl.EVP_sha256(), key, sizeof(Key), reinterpret_cast<const openssl::Octet*>(&hello),
             hello.signed_bytes().size(), reinterpret_cast<openssl::Octet*>(&proof), nullptr);
  return proof;
}

// The hash comes last, so that garbage costs none.
bool Authenticator::is_authentic(const Hello& hello) const {
  if (!hello.is_for(rank_, int(pairs_.size()))) return false;
  if (!tls_) return hmac_.verify(hello.signed_bytes(), hello.proof);
  if (hello.purpose == Hello::Purpose::alive && pairs_[size_t(hello.from)].learned < kKeyWords) return false;
  const Digest proof = proof_of(hello);
  return proof != Digest{} && openssl::library().CRYPTO_memcmp(&proof, &hello.proof, sizeof proof) == 0;
}

}  // namespace pycoll::tcp

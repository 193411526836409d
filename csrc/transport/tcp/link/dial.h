// One attempt to reach a rank at one address. Every machine may have the same address for its containers, so whoever
// answers must prove who it is.
#pragma once
#include <string>

#include "core/deadline.h"
#include "liveness/sockets.h"
#include "liveness/timers.h"
#include "transport/tcp/link/handshakes.h"
#include "transport/tcp/socket/authenticator.h"
#include "transport/tcp/socket/socket.h"

namespace pycoll::tcp {

struct Route {
  Address to;
  std::string interface{};  // "" lets the system choose
};

class Dial {
 public:
  enum class Step { connecting, securing, connected, greeted, answered, failed };
  using Why = liveness::DialError;

  // Starts a nonblocking dial, which gets `seconds` to connect, and twice that for TLS and for the answer. `prefix` is
  // sent first, in plaintext.
  Dial(Route route, double seconds, int rank, std::string prefix);

  const Route& route() const { return route_; }
  Socket& socket() { return socket_; }
  Step step() const { return step_; }
  // Returns when the current step times out; greeted() returns when the hello was sent.
  double until() const { return until_; }
  double greeted() const { return until_ - 2 * seconds_; }
  // Whether TCP has connected, but TLS and the hello take longer than the network explains.
  bool is_handshake_slow() const { return Deadline::now() > slow_from_; }
  Why why() const { return why_; }
  // Whether the peer, by its answer, has seen this socket's own port rather than a proxy's.
  bool is_direct() const { return answer_.detail != 0; }
  // Describes a failure: the address, what happened there, and the likely cause.
  std::string trouble() const;

  // Advances the dial, which stays at `connected` until greet(). `handshakes` is null for a plaintext link, and `name`
  // identifies the handshake there.
  Step advance(const Authenticator& authenticator, Handshakes* handshakes, uint64_t name);
  void greet(const Hello& hello);

 private:
  void secure(Handshakes& handshakes, uint64_t name);
  void shake_hands(const Authenticator& authenticator);
  bool send(const void* data, size_t bytes);
  void read_answer(const Authenticator& authenticator);
  void fail(Why why);
  void fail(int error);

  Route route_;
  double seconds_, until_;
  double slow_from_ = liveness::kNever;
  int rank_;
  std::string prefix_;
  Socket socket_;
  std::shared_ptr<Handshake> handshake_;
  Step step_ = Step::connecting;
  Why why_ = Why::other;
  int error_ = 0;
  std::string refusal_;  // the error text of TLS
  Hello hello_{}, answer_{};
  size_t got_ = 0;  // bytes of the answer
};

}  // namespace pycoll::tcp

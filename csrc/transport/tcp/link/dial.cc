#include "transport/tcp/link/dial.h"

#include <cerrno>
#include <utility>

#include "core/error.h"

namespace pycoll::tcp {

Dial::Dial(Route route, double seconds, int rank, std::string prefix)
    : route_(std::move(route)),
      seconds_(seconds),
      until_(Deadline::now() + seconds),
      rank_(rank),
      prefix_(std::move(prefix)) {
  try {
    socket_ = Socket::connect(route_.to, route_.interface);
  } catch (const Socket::SocketError& broken) {
    fail(broken.error);
  }
}

Dial::Step Dial::advance(const Authenticator& authenticator, Handshakes* handshakes, uint64_t name) {
  if (step_ == Step::connecting) {
    if (const int error = socket_.error())
      fail(error);
    else if (socket_.is_connected())
      step_ = Step::connected;
    if (step_ == Step::connected && handshakes) {
      seconds_ *= liveness::timers::handshake_factor(authenticator.size());
      secure(*handshakes, name);
    }
  }
  if (step_ == Step::securing && handshake_->is_over) shake_hands(authenticator);
  if (step_ == Step::greeted) read_answer(authenticator);
  if (step_ == Step::connecting && Deadline::now() > until_) fail(Why::unanswered);
  if ((step_ == Step::securing || step_ == Step::greeted) && Deadline::now() > until_) fail(Why::mute);
  return step_;
}

void Dial::secure(Handshakes& handshakes, uint64_t name) {
  step_ = Step::securing;
  slow_from_ =
      Deadline::now() + liveness::timers::kSlowHandshake + liveness::timers::kRoundTrips * socket_.round_trip();
  until_ = Deadline::now() + 2 * seconds_;
  if (prefix_.empty() || send(nullptr, 0)) handshake_ = handshakes.start(socket_, Tls::Side::caller, name);
}

void Dial::shake_hands(const Authenticator& authenticator) {
  try {
    if (!socket_.shake_hands()) return;
  } catch (const Socket::SocketError&) {
    return fail(Why::dropped);
  }
  if (!authenticator.may_be(rank_, socket_)) return fail(Why::stranger);
  step_ = Step::connected;
}

void Dial::greet(const Hello& hello) {
  hello_ = hello;
  step_ = Step::greeted;
  until_ = Deadline::now() + 2 * seconds_;
  send(&hello_, sizeof hello_);
}

// Sends the bytes, after the prefix if that is still unsent. Returns false if the dial has failed.
bool Dial::send(const void* data, size_t bytes) {
  const std::string prefix = std::exchange(prefix_, {});
  const iovec from[] = {{const_cast<char*>(prefix.data()), prefix.size()}, {const_cast<void*>(data), bytes}};
  try {
    if (socket_.write(from) != prefix.size() + bytes) fail(ENOBUFS);
  } catch (const Socket::SocketError&) {
    fail(Why::dropped);
  }
  return step_ != Step::failed;
}

void Dial::read_answer(const Authenticator& authenticator) {
  const iovec to[] = {{reinterpret_cast<std::byte*>(&answer_) + got_, sizeof answer_ - got_}};
  std::optional<size_t> got = 0;
  try {
    got = socket_.read(to);
  } catch (const Socket::SocketError&) {
  }
  if (got == 0u) return fail(Why::dropped);
  got_ += got.value_or(0);
  if (got_ < sizeof answer_) return;
  if (!authenticator.is_answer(answer_, hello_)) return fail(Why::stranger);
  step_ = Step::answered;
}

void Dial::fail(Why why) {
  step_ = Step::failed;
  why_ = why;
  if (handshake_ && handshake_->is_over) refusal_ = socket_.tls()->failure().sentence;
  socket_.reset();
}

void Dial::fail(int error) {
  error_ = error;
  const bool starved = error == EMFILE || error == ENFILE;
  fail(error == ECONNREFUSED ? Why::refused : error == ECONNRESET ? Why::dropped : starved ? Why::starved : Why::other);
}

std::string Dial::trouble() const {
  const auto explanation = [this]() -> std::string {
    switch (why_) {
      case Why::refused: return "Connection refused, as when the address is another machine's or a firewall rejects it";
      case Why::unanswered: return "no answer, as when a firewall drops packets or the address is wrong";
      case Why::mute:
        return "connected, but got no response, as when the rank is stopped or another program has the port";
      case Why::dropped:
      case Why::stranger: return "another process answers there, which does not have this job's key";
      default:
        return concat(Socket::SocketError{error_}.what(), error_ == ENETUNREACH || error_ == EHOSTUNREACH
                                                              ? ", as when the address is wrong or its host is down"
                                                              : "");
    }
  };
  return concat(route_.to.text(), ": ", refusal_.empty() ? explanation() : refusal_);
}

}  // namespace pycoll::tcp

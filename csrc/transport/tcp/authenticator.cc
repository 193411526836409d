#include "transport/tcp/authenticator.h"

namespace pycoll::tcp {

Hello Authenticator::sign(Hello hello, int to) {
  Pair& pair = pairs_[size_t(to)];
  hello.from = rank_;
  hello.to = to;
  hello.serial = ++(hello.purpose == Hello::Purpose::alive ? pair.heartbeats_signed : pair.connections_signed);
  hello.proof = hmac_.of(hello.signed_bytes());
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

Hello Authenticator::answer(const Hello& hello) const {
  Hello answer;
  answer.purpose = Hello::Purpose::answer;
  answer.from = rank_;
  answer.to = hello.from;
  answer.serial = hello.serial;
  answer.proof = hmac_.of(answer.signed_bytes());
  return answer;
}

bool Authenticator::is_answer(const Hello& answer, const Hello& hello) const {
  return answer.purpose == Hello::Purpose::answer && answer.from == hello.to && answer.serial == hello.serial &&
         is_authentic(answer);
}

// The hash comes last, so that garbage costs none.
bool Authenticator::is_authentic(const Hello& hello) const {
  return hello.is_for(rank_, int(pairs_.size())) && hmac_.verify(hello.signed_bytes(), hello.proof);
}

}  // namespace pycoll::tcp

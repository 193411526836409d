#include "transport/tcp/link/acceptor.h"

#include <cerrno>

namespace pycoll::tcp {
namespace {

constexpr int kPortAttempts = 32;
constexpr size_t kMostRefusals = 64;  // that wait to be taken

// Listens on one port at all addresses. It retries, since the port that is free at the first may be taken at another.
std::vector<Socket> listen_at_one_port(const std::vector<std::string>& hosts, int rank) {
  PYCOLL_CHECK(!hosts.empty(), "tcp: rank ", rank, " got no address to listen at, wanted at least one");
  for (int attempt = 0; attempt < kPortAttempts; ++attempt) {
    std::vector<Socket> listeners;
    for (const std::string& host : hosts) {
      Socket listener = Socket::listen(host, listeners.empty() ? 0 : listeners.front().own_address().port());
      if (!listener) break;
      // A rank's connection then comes with its hello, and never waits among the visitors, where others could push it
      // out.
      listener.defer_accept(PendingSocket::kGreeting);
      listeners.push_back(std::move(listener));
    }
    if (listeners.size() == hosts.size()) return listeners;
  }
  throw TransportError(
      concat("tcp: rank ", rank, " found no port that is free at all of its ", hosts.size(), " addresses"));
}

}  // namespace

Acceptor::Acceptor(const std::vector<std::string>& hosts, int rank, Parts link)
    : link_(link), listeners_(listen_at_one_port(hosts, rank)), port_(listeners_.front().own_address().port()) {
  for (size_t i = 0; i < listeners_.size(); ++i)
    link_.epoll.set(listeners_[i].fd(), EPOLLIN | EPOLLRDHUP, kListener + i);
}

void Acceptor::handle(uint64_t epoll_name) {
  const uint32_t index = uint32_t(epoll_name);
  epoll_name - index == kListener ? accept(listeners_[index]) : greet(int(index));
}

void Acceptor::expire_visitors() {
  while (visitors_.oldest_must_leave()) admit_or_refuse(visitors_.take_oldest());
}

std::vector<Socket> Acceptor::share_listeners() const {
  std::vector<Socket> shared;
  for (const Socket& listener : listeners_) shared.push_back(listener.share());
  return shared;
}

// The oldest visitor makes room, since the newest may be a rank.
void Acceptor::accept(Socket& listener) {
  Socket socket = listener.accept();
  if (!socket && (errno == EAGAIN || errno == EWOULDBLOCK)) return;
  const bool starved = !socket && (errno == EMFILE || errno == ENFILE);
  if (starved && !visitors_.empty()) return admit_or_refuse(visitors_.take_oldest());
  link_.owner.set_starved(starved);
  if (socket) return take_visitor(std::move(socket));
  accept_failed_ = true;
}

void Acceptor::adopt(int fd) {
  const std::lock_guard lock(link_.mutex);
  take_visitor(Socket::adopt(fd));
  link_.connections.signal().notify();
}

void Acceptor::take_visitor(Socket socket) {
  const int fd = socket.fd();
  // Edge-triggered with TLS, because the bytes of the handshake are another thread's to read.
  link_.epoll.set(fd, EPOLLIN | EPOLLRDHUP | (link_.authenticator.tls() ? uint32_t(EPOLLET) : 0),
                  kVisitor + uint64_t(fd));
  visitors_.add(std::move(socket), PendingSocket::kGreeting * link_.connections.handshake_factor(),
                link_.connections.handshakes(), kVisitor + uint64_t(fd));
  greet(fd);
  if (visitors_.oldest_must_leave()) admit_or_refuse(visitors_.take_oldest());
}

void Acceptor::greet(int fd) {
  if (std::optional<PendingSocket> visitor = visitors_.read(fd)) admit_or_refuse(std::move(*visitor));
}

void Acceptor::admit_or_refuse(PendingSocket visitor) {
  link_.epoll.drop(visitor.socket.fd());
  const bool proven = visitor.has_greeted() && visitor.hello.purpose == Hello::Purpose::connect &&
                      link_.authenticator.may_be(visitor.hello.from, visitor.socket) &&
                      link_.authenticator.accept(visitor.hello);
  if (proven) {
    link_.owner.contact_caller(visitor.hello.from);
  } else if (link_.authenticator.tls() && !visitor.is_securing()) {
    note_refusal(visitor);
  }
  if (!proven || !link_.connections.admit(visitor.hello, std::move(visitor.socket))) count_refusal();
}

// A caller that merely hung up is not recorded, since ranks cancel dials when both ends have dialled.
void Acceptor::note_refusal(const PendingSocket& visitor) {
  const Tls& tls = *visitor.socket.tls();
  const Tls::Failure failure =
      visitor.has_greeted() ? Tls::Failure{"no rank", "it is not the rank that it says it is"} : tls.failure();
  if (failure.reason.empty() || refusals_.size() == kMostRefusals) return;
  refusals_.push_back({visitor.address, failure.reason, failure.sentence, tls.peer().certificate});
}

std::vector<Acceptor::Refusal> Acceptor::take_refusals() {
  const std::lock_guard lock(link_.mutex);
  return std::exchange(refusals_, {});
}

}  // namespace pycoll::tcp

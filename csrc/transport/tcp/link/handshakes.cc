#include "transport/tcp/link/handshakes.h"

#include <system_error>

namespace pycoll::tcp {

Handshakes::Handshakes(const TlsContext& context, Signal& finished) : context_(context), finished_(finished) {
  PYCOLL_CHECK_AS(TransportError, epoll_.set(stop_.fd(), EPOLLIN, uint64_t(stop_.fd())),
                  "tcp: epoll_ctl failed: ", std::strerror(errno));
  try {
    thread_ = std::thread([this] { run(); });
  } catch (const std::system_error& refused) {
    throw TransportError(concat("tcp: could not start the thread for TLS handshakes: ", refused.what()));
  }
}

Handshakes::~Handshakes() {
  stop_.notify();
  thread_.join();
}

// A new socket is writable, which starts the first step.
std::shared_ptr<Handshake> Handshakes::start(Socket& socket, Tls::Side side, uint64_t name) {
  socket.secure(context_, side);
  const std::shared_ptr<Handshake> handshake(new Handshake{socket.share(), name});
  const std::lock_guard lock(mutex_);
  by_socket_[socket.fd()] = handshake;
  epoll_.set(socket.fd(), EPOLLOUT | EPOLLONESHOT, uint64_t(socket.fd()));
  return handshake;
}

std::vector<uint64_t> Handshakes::take_finished() {
  const std::lock_guard lock(mutex_);
  return std::exchange(names_, {});
}

void Handshakes::run() {
  for (;;) {
    epoll_event event;
    if (epoll_wait(epoll_.fd(), &event, 1, -1) != 1) continue;
    if (int(event.data.u64) == stop_.fd()) return;
    std::unique_lock lock(mutex_);
    const std::shared_ptr<Handshake> handshake = by_socket_[int(event.data.u64)].lock();
    lock.unlock();
    if (handshake && !handshake->is_over) advance(*handshake);
  }
}

void Handshakes::advance(Handshake& handshake) {
  const int fd = handshake.socket.fd();
  try {
    if (!handshake.socket.shake_hands()) return void(epoll_.set(fd, EPOLLIN | EPOLLONESHOT, uint64_t(fd)));
  } catch (const Socket::SocketError&) {  // The socket keeps the error for its owner.
  }
  epoll_.drop(fd);
  handshake.socket.close();
  handshake.is_over = true;
  {
    const std::lock_guard lock(mutex_);
    names_.push_back(handshake.name);
  }
  finished_.notify();
}

}  // namespace pycoll::tcp

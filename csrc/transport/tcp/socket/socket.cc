#include "transport/tcp/socket/socket.h"

#include <linux/inet_diag.h>
#include <linux/sockios.h>
#include <linux/tcp.h>  // The C library's header lacks the shortest round trip.
#include <netinet/in.h>
#include <poll.h>
#include <pthread.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <mutex>
#include <set>

#include "core/deadline.h"
#include "core/error.h"

namespace pycoll::tcp {
namespace {

constexpr int kKeepAlive = 30;  // seconds without a packet

// The sockets that a forked child has to close. It is never destroyed, since sockets may outlive it during exit.
struct Open {
  std::mutex mutex;
  std::set<int> all;
};
Open& open_sockets() {
  static Open& open = *new Open;
  return open;
}

void close_in_fork() {
  Open& open = open_sockets();
  for (const int fd : open.all) ::close(fd);
  open.all.clear();
  open.mutex.unlock();
}
[[maybe_unused]] const int registered =
    pthread_atfork([] { open_sockets().mutex.lock(); }, [] { open_sockets().mutex.unlock(); }, close_in_fork);

void set(int fd, int level, int option, int value) {
  setsockopt(fd, level, option, &value, sizeof value);  // An option that the system lacks is ignored.
}

tcp_info info(int fd) {  // Fields that the kernel lacks stay zero.
  tcp_info info{};
  socklen_t bytes = sizeof info;
  getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &bytes);
  return info;
}

Socket::SocketError broken() {
  return {errno};
}

}  // namespace

const char* Socket::SocketError::what() const {
  return std::strerror(error);
}

Socket::Socket(int fd) {
  if (fd < 0) return;
  descriptor_ = std::make_shared<const Descriptor>(fd);
  set(fd, IPPROTO_TCP, TCP_NODELAY, 1);
  // Middleboxes may drop a connection that is idle for minutes. TCP_USER_TIMEOUT is not used, since it also ends
  // connections with a live but busy peer; heartbeats detect dead ones.
  set(fd, SOL_SOCKET, SO_KEEPALIVE, 1);
  set(fd, IPPROTO_TCP, TCP_KEEPIDLE, kKeepAlive);
  set(fd, IPPROTO_TCP, TCP_KEEPINTVL, kKeepAlive);
}

Socket::Descriptor::Descriptor(int fd) : fd(fd) {
  Open& open = open_sockets();
  const std::lock_guard lock(open.mutex);
  open.all.insert(fd);
}

Socket::Descriptor::~Descriptor() {
  Open& open = open_sockets();
  const std::lock_guard lock(open.mutex);
  if (open.all.erase(fd)) ::close(fd);  // Otherwise this is a forked child, which has closed it.
}

// Returns a bound socket, or an empty one with errno set.
Socket Socket::bound(int type, const std::string& host, uint16_t port) {
  const Address address(host.empty() ? "::" : host, port);
  Socket socket(::socket(address.family(), type | SOCK_NONBLOCK | SOCK_CLOEXEC, 0));
  if (socket) {
    set(socket.fd(), IPPROTO_IPV6, IPV6_V6ONLY, 0);
    set(socket.fd(), IPPROTO_IP, IP_FREEBIND, 1);  // An IPv6 address is listed before it can be bound.
    if (bind(socket.fd(), address.raw(), address.bytes()) == 0) return socket;
  }
  return host.empty() ? bound(type, "0.0.0.0", port) : Socket();
}

Socket Socket::listen(const std::string& host, uint16_t port) {
  Socket listening = bound(SOCK_STREAM, host, port);
  if (!listening && port != 0 && errno == EADDRINUSE) return {};
  PYCOLL_CHECK_AS(TransportError, listening && ::listen(listening.fd(), kBacklog) == 0,
                  "tcp: no port to listen on: ", std::strerror(errno));
  return listening;
}

Socket Socket::datagrams(const std::string& host, uint16_t port) {
  return bound(SOCK_DGRAM, host, port);
}

Socket Socket::datagrams_to(const Address& to) {
  Socket socket(::socket(to.family(), SOCK_DGRAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0));
  if (socket && ::connect(socket.fd(), to.raw(), to.bytes()) != 0) socket.close();
  return socket;
}

void Socket::defer_accept(int seconds) {
  set(fd(), IPPROTO_TCP, TCP_DEFER_ACCEPT, seconds);
}

Socket Socket::connect(const Address& to, const std::string& interface) {
  Socket socket(::socket(to.family(), SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0));
  if (!interface.empty())
    setsockopt(socket.fd(), SOL_SOCKET, SO_BINDTODEVICE, interface.data(), socklen_t(interface.size()));
  if (!socket || (::connect(socket.fd(), to.raw(), to.bytes()) != 0 && errno != EINPROGRESS)) throw broken();
  socket.descriptor_->dialed = Deadline::now();
  return socket;
}

Socket Socket::accept() {
  return Socket(accept4(fd(), nullptr, nullptr, SOCK_NONBLOCK | SOCK_CLOEXEC));
}

int Socket::error() const {
  int error = 0;
  socklen_t bytes = sizeof error;
  return getsockopt(fd(), SOL_SOCKET, SO_ERROR, &error, &bytes) == 0 ? error : errno;
}

void Socket::reset() {
  const linger none{1, 0};
  if (descriptor_) setsockopt(fd(), SOL_SOCKET, SO_LINGER, &none, sizeof none);
  close();
}

bool Socket::is_connected() const {
  sockaddr_storage raw;
  socklen_t bytes = sizeof raw;
  if (getpeername(fd(), reinterpret_cast<sockaddr*>(&raw), &bytes) != 0) return false;
  if (const double dialed = descriptor_->dialed.exchange(0)) descriptor_->round_trip = Deadline::now() - dialed;
  return true;
}

void Socket::end_writing() {
  shutdown(fd(), SHUT_WR);
}

bool Socket::has_ended() const {
  pollfd entry{fd(), POLLRDHUP, 0};
  return poll(&entry, 1, 0) == 1;
}

bool Socket::is_local() const {
  try {
    const Address peer = peer_address();
    return peer.family() == AF_UNIX || own_address().host() == peer.host();
  } catch (const SocketError&) {
    return false;
  }
}

size_t Socket::segment_bytes() const {
  return info(fd()).tcpi_snd_mss;
}

std::pair<int, int> Socket::unanswered_attempts() const {
  const tcp_info stats = info(fd());
  return {stats.tcpi_retransmits, stats.tcpi_probes};
}

// gVisor has only the smoothed round trip, which queues and delayed acknowledgements lengthen. Without even that, the
// time that connect() took remains.
double Socket::round_trip() const {
  if (!descriptor_) return 0;
  const tcp_info stats = info(fd());
  if (stats.tcpi_min_rtt) return stats.tcpi_min_rtt == ~0u ? 0 : stats.tcpi_min_rtt * 1e-6;
  const double smoothed = stats.tcpi_rtt * 1e-6, least = descriptor_->round_trip;
  if (smoothed > 0 && (least == 0 || smoothed < least)) descriptor_->round_trip = smoothed;
  return descriptor_->round_trip;
}

double Socket::patience() const {  // RFC 6298
  const tcp_info stats = info(fd());
  const double seconds = (stats.tcpi_rtt + 4 * stats.tcpi_rttvar) * 1e-6;
  // While acknowledgements arrive and report no loss, data is only queued, and a second copy would queue behind it.
  const bool is_flowing = stats.tcpi_sacked == 0 && stats.tcpi_lost == 0 && stats.tcpi_last_ack_recv * 1e-3 < seconds;
  return is_flowing ? 8 * seconds : seconds;
}

// BBR's window gain is 1 only in this state.
std::optional<size_t> Socket::in_flight_while_probing() const {
  constexpr uint32_t kNoGain = 1 << 8;
  tcp_cc_info control{};
  socklen_t size = sizeof control;
  if (getsockopt(fd(), IPPROTO_TCP, TCP_CC_INFO, &control, &size) != 0 || size != sizeof control.bbr ||
      control.bbr.bbr_cwnd_gain != kNoGain)
    return {};
  const size_t waiting = unanswered();
  return waiting - std::min<size_t>(waiting, info(fd()).tcpi_notsent_bytes);
}

size_t Socket::unanswered() const {
  if (tls_) return tls_->unanswered();
  int bytes = 0;
  return ioctl(fd(), SIOCOUTQ, &bytes) == 0 ? size_t(bytes) : 0;
}

bool Socket::reports_send_queue() {
  const Socket socket(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
  int bytes = 0;
  return ioctl(socket.fd(), SIOCOUTQ, &bytes) == 0;
}

void Socket::acknowledge() {
  set(fd(), IPPROTO_TCP, TCP_QUICKACK, 1);
}

void Socket::delay_acknowledgements() {
  set(fd(), IPPROTO_TCP, TCP_QUICKACK, 0);
}

double Socket::stalled() const {
  return double(info(fd()).tcpi_rwnd_limited) * 1e-6;
}

Progress Socket::progress() const {
  const tcp_info stats = info(fd());
  const double round_trip = stats.tcpi_rtt * 1e-6, window = double(stats.tcpi_snd_cwnd) * stats.tcpi_snd_mss;
  return {stats.tcpi_bytes_acked,
          stats.tcpi_total_retrans,
          stats.tcpi_busy_time * 1e-6,
          round_trip,
          round_trip > 0 ? std::min(window / round_trip, double(stats.tcpi_pacing_rate)) : 0,
          double(stats.tcpi_delivery_rate)};
}

constexpr char kBbr[] = "bbr";

bool Socket::make_far() {
  constexpr unsigned kAnyRate = ~0u - 1;  // bytes per second; any limit turns on pacing
  setsockopt(fd(), SOL_SOCKET, SO_MAX_PACING_RATE, &kAnyRate, sizeof kAnyRate);
  return setsockopt(fd(), IPPROTO_TCP, TCP_CONGESTION, kBbr, sizeof kBbr - 1) == 0;
}

bool Socket::follows_losses() const {
  char name[16] = {};
  socklen_t size = sizeof name - 1;
  return getsockopt(fd(), IPPROTO_TCP, TCP_CONGESTION, name, &size) == 0 && std::string_view(name) != kBbr;
}

bool Socket::can_be_steady() {
  return Socket(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0)).make_far();
}

void Socket::make_local() {
  constexpr char kReno[] = "reno";
  setsockopt(fd(), IPPROTO_TCP, TCP_CONGESTION, kReno, sizeof kReno - 1);
}

void Socket::limit_unsent(size_t bytes) {
  set(fd(), IPPROTO_TCP, TCP_NOTSENT_LOWAT, int(bytes));
}

void Socket::set_low_water_mark(size_t bytes) {
  set(fd(), SOL_SOCKET, SO_RCVLOWAT, int(bytes));
}

// Half of the buffer is for the system's bookkeeping. Before Linux 4.18, a mark above the window is never reached.
size_t Socket::highest_low_water_mark() const {
  int buffer = 0;
  socklen_t bytes = sizeof buffer;
  getsockopt(fd(), SOL_SOCKET, SO_RCVBUF, &buffer, &bytes);
  return size_t(buffer) / 4;
}

Address Socket::own_address() const {
  sockaddr_storage raw{};
  socklen_t bytes = sizeof raw;
  PYCOLL_CHECK_AS(TransportError, getsockname(fd(), reinterpret_cast<sockaddr*>(&raw), &bytes) == 0,
                  "tcp: a socket has no address: ", std::strerror(errno));
  return {raw, bytes};
}

Address Socket::peer_address() const {
  sockaddr_storage raw{};
  socklen_t bytes = sizeof raw;
  if (getpeername(fd(), reinterpret_cast<sockaddr*>(&raw), &bytes) != 0) throw broken();
  return {raw, bytes};
}

std::optional<size_t> Socket::write(std::span<const iovec> from) {
  if (tls_) return tls_->write(from);
  msghdr message{};
  message.msg_iov = const_cast<iovec*>(from.data());
  message.msg_iovlen = from.size();
  const ssize_t moved = sendmsg(fd(), &message, MSG_DONTWAIT | MSG_NOSIGNAL);
  if (moved >= 0) return size_t(moved);
  if (errno == EAGAIN || errno == EINTR || errno == ENOTCONN) return {};
  throw broken();
}

std::optional<size_t> Socket::read(std::span<const iovec> to) {
  if (tls_) return tls_->read(to);
  msghdr message{};
  message.msg_iov = const_cast<iovec*>(to.data());
  message.msg_iovlen = to.size();
  const ssize_t moved = recvmsg(fd(), &message, MSG_DONTWAIT);
  if (moved >= 0) return size_t(moved);
  if (errno == EAGAIN || errno == EINTR) return {};
  throw broken();
}

}  // namespace pycoll::tcp

#include "transport/tcp/link/visitors.h"

#include <sys/resource.h>

#include <algorithm>
#include <atomic>

namespace pycoll::tcp {
namespace {

constexpr size_t kMostVisitors = 256;
constexpr size_t kLeastVisitors = 8;  // that a link may have, however many the other links of the process have

std::atomic<size_t> visitors_of_process{0};

// Seven eighths of the descriptors remain for the program.
size_t most_visitors() {
  rlimit files{};
  return getrlimit(RLIMIT_NOFILE, &files) == 0 ? std::min<size_t>(kMostVisitors, files.rlim_cur / 8) : kMostVisitors;
}

// Reads more of the hello. Returns false while the rest may still come.
bool read_hello(PendingSocket& visitor) {
  const iovec to[] = {{reinterpret_cast<std::byte*>(&visitor.hello) + visitor.got, sizeof visitor.hello - visitor.got}};
  try {
    if (visitor.is_securing() || !visitor.socket.shake_hands()) return false;
    const std::optional<size_t> got = visitor.socket.read(to);
    visitor.got += got.value_or(0);
    return got == 0u || visitor.has_greeted();
  } catch (const Socket::SocketError&) {
    return true;
  }
}

}  // namespace

PendingSockets::PendingSockets() : most_(most_visitors()) {}

PendingSockets::~PendingSockets() {
  visitors_of_process -= all_.size();
}

void PendingSockets::add(Socket socket, double seconds, Handshakes* handshakes, uint64_t name) {
  std::string address;
  try {
    if (handshakes) address = socket.peer_address().host();
  } catch (const Socket::SocketError&) {
  }
  const auto handshake = handshakes ? handshakes->start(socket, Tls::Side::callee, name) : nullptr;
  all_.push_back({std::move(socket), address, handshake, Deadline::after(seconds)});
  ++visitors_of_process;
}

std::vector<int> PendingSockets::sockets() const {
  std::vector<int> numbers;
  for (const PendingSocket& visitor : all_) numbers.push_back(visitor.socket.fd());
  return numbers;
}

std::optional<PendingSocket> PendingSockets::read(int fd) {
  const auto found = std::ranges::find(all_, fd, [](const PendingSocket& visitor) { return visitor.socket.fd(); });
  if (found == all_.end() || !read_hello(*found)) return {};
  return take(found);
}

bool PendingSockets::oldest_must_leave() const {
  return !empty() && (all_.front().until.passed() || (all_.size() > kLeastVisitors && visitors_of_process > most_));
}

PendingSocket PendingSockets::take_oldest() {
  read_hello(all_.front());
  return take(all_.begin());
}

PendingSocket PendingSockets::take(std::list<PendingSocket>::iterator visitor) {
  PendingSocket leaving = std::move(*visitor);
  all_.erase(visitor);
  --visitors_of_process;
  return leaving;
}

}  // namespace pycoll::tcp

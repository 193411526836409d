// Runs TLS handshakes on a thread of ordinary priority. On the link's thread they would delay heartbeats, and where
// that has real-time priority, any caller could take the processor from the program.
#pragma once
#include <atomic>
#include <map>
#include <memory>
#include <mutex>
#include <thread>

#include "transport/tcp/socket/epoll.h"
#include "transport/tcp/socket/signal.h"
#include "transport/tcp/socket/socket.h"

namespace pycoll::tcp {

// A TLS handshake in progress, which is cancelled when it is dropped. Nobody may use the socket's TLS before it is
// over; Socket::shake_hands() then gives the outcome at once.
struct Handshake {
  Socket socket;
  uint64_t name;
  std::atomic<bool> is_over{false};
};

class Handshakes {
 public:
  // Starts the thread, which notifies `finished` when take_finished() has something to return. Raises TransportError.
  Handshakes(const TlsContext& context, Signal& finished);
  ~Handshakes();

  std::shared_ptr<Handshake> start(Socket& socket, Tls::Side side, uint64_t name);
  // Returns the names of the handshakes that have ended since the last call.
  std::vector<uint64_t> take_finished();

 private:
  void run();
  void advance(Handshake& handshake);

  const TlsContext& context_;
  Signal& finished_;
  Signal stop_;
  Epoll epoll_;
  std::mutex mutex_;                                   // It guards the next two.
  std::map<int, std::weak_ptr<Handshake>> by_socket_;  // An entry stays until its descriptor is reused.
  std::vector<uint64_t> names_;
  std::thread thread_;
};

}  // namespace pycoll::tcp

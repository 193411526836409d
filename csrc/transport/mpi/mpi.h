// Transport over MPI messages: between nodes, or wherever it is asked for.
#pragma once
#include <mpi.h>

#include <deque>
#include <utility>
#include <vector>

#include "transport/device_memory.h"
#include "transport/mpi/mpi_link.h"
#include "transport/mpi/mpi_probe.h"
#include "transport/mpi/mpi_queue.h"
#include "transport/remote_peers.h"
#include "transport/transport.h"

namespace pycoll {

class MpiTransport final : public Transport, public DeviceMemory {
 public:
  // The network class and the zero-copy settings. All members must agree on `network` and `all_zero_copy`.
  struct Mode {
    MpiNetwork network;
    bool zero_copy;  // MPI receives straight into the caller's arrays, and may still write to them after a failure.
    bool all_zero_copy;
  };

  // Creates the transport of a group whose member i has addresses[i] on the link. `node` is the shared state of this
  // node's ranks, or null.
  MpiTransport(MpiLink& link, int rank, std::vector<Member> members, std::vector<LinkAddress> addresses,
               std::shared_ptr<Peers> node, Mode mode);
  ~MpiTransport() override;

  std::string name() const override { return "mpi"; }
  bool takes(Device device) const override { return device.is_host() || state == State::taken; }
  Pipeline pipeline() const override;
  size_t longest_early_send() const override;
  uint32_t tags() const override;
  Ticket post_send(int peer, ConstBytes bytes, Traffic traffic) override;
  Ticket post_header(int peer, ConstBytes bytes, Traffic traffic) override;
  Ticket post_recv(int peer, Bytes bytes, Traffic traffic) override;
  std::vector<int> senders() override;
  void wait(Ticket ticket, Deadline deadline) override;
  void wait_until(const std::function<bool()>& ready, int peer, Deadline deadline) override;
  bool test(Ticket ticket) override;
  void progress() override;
  bool watch_node(Transport&) override { return true; }  // Its waits poll.
  bool has_moved() override { return std::exchange(pieces_seen_, pieces_) != pieces_; }
  void abandon() override;
  Peers& peers() override { return peers_; }
  std::shared_ptr<Compressor> compression() const override { return compression_; }

 private:
  using Transfer = MpiQueue::Transfer;
  using Direction = MpiQueue::Direction;

  // Returns a queue's index in `queues_`. The extra tags of collectives come after the traffic classes.
  size_t index_of(int peer, Traffic traffic, Direction direction, uint32_t tag = 0) const {
    const size_t kind = tag ? kAllTraffics - 1 + tag : size_t(traffic);
    return 2 * (kind * size_t(size()) + size_t(peer)) + size_t(direction);
  }
  MpiQueue& queue_of(int peer, Traffic traffic, Direction direction);
  MpiQueue::Limits limits_of(Traffic traffic) const;
  void choose_access(Transfer& transfer, Traffic traffic, Direction direction) const;
  Ticket post(int peer, Bytes memory, Traffic traffic, Direction direction, bool is_header = false);
  void start_receives();
  void advance_backlog(const MpiQueue* awaited);
  void advance(MpiQueue& queue, const Transfer* wanted);
  void count_pieces(const MpiQueue& queue, size_t finished);
  bool complete(Transfer& transfer);
  void release(Ticket ticket);
  void wait_for(auto&& ready, int peer, Deadline deadline, const MpiQueue* queue);
  double pause_for(const MpiQueue* queue, double waited) const;
  [[noreturn]] void fail(int peer, int code, const char* what);

  const ForkDetector birth_;
  MpiLink& link_;
  Mode mode_;
  RemotePeers peers_;
  const std::shared_ptr<Compressor> compression_ = std::make_shared<Compressor>();
  std::vector<std::unique_ptr<MpiQueue>> queues_;  // made on first use
  std::deque<MpiQueue*> backlog_;
  std::vector<MpiQueue*> deferred_;  // Their receives of long pieces have yet to reach MPI.
  MpiQueue* deciding_ = nullptr;     // the last one that is_deciding()
  std::deque<Transfer> transfers_;
  std::vector<Ticket> free_;
  uint64_t pieces_ = 0, pieces_seen_ = 0;  // pieces finished so far, and at the last has_moved()
  uint32_t posts_ = 0;
};

}  // namespace pycoll

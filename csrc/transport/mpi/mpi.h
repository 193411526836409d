// Transport over MPI messages: between nodes, or wherever it is asked for. With mpi_peers, the only files that know
// MPI.
#pragma once
#include <mpi.h>

#include <deque>
#include <vector>

#include "transport/device_memory.h"
#include "transport/mpi/mpi_link.h"
#include "transport/remote_peers.h"
#include "transport/transport.h"

namespace pycoll {

class MpiTransport final : public Transport, public DeviceMemory {
 public:
  // Member i, in rank order, has addresses[i] of the link. `node`: what the ranks of this node know of each other, or
  // null.
  MpiTransport(MpiLink& link, int rank, std::vector<Member> members, std::vector<LinkAddress> addresses,
               std::shared_ptr<Peers> node);

  std::string name() const override { return "mpi"; }
  bool takes(Device device) const override { return device.is_host() || state == State::taken; }
  Pipeline pipeline() const override;
  Ticket post_send(int peer, ConstBytes bytes, Traffic traffic) override;
  Ticket post_recv(int peer, Bytes bytes, Traffic traffic) override;
  void wait(Ticket ticket, Deadline deadline) override;
  void wait_until(const std::function<bool()>& ready, int peer, Deadline deadline) override;
  bool test(Ticket ticket) override;
  void abandon() override;
  Peers& peers() override { return peers_; }

 private:
  struct Transfer {
    std::vector<MPI_Request> requests;  // one for each piece, in the order that they travel
    size_t done = 0;                    // of them
    size_t wanted = 0;                  // bytes, of a receive
    int peer = -1;
    bool receiving = false, complete = false;
  };

  Ticket post(int peer, std::byte* data, size_t bytes, Traffic traffic, bool receiving);
  bool complete(Transfer& transfer);
  void abandon(Transfer& transfer, Deadline deadline);
  bool reads_no_more(int peer);
  [[noreturn]] void fail(int peer, int code, const char* what);

  MpiLink& link_;
  RemotePeers peers_;
  std::deque<Transfer> transfers_;
  std::vector<Ticket> free_;
  uint64_t pieces_ = 0;  // that have come or gone
};

}  // namespace pycoll

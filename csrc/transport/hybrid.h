// The transport of a group on several nodes: neighbours' messages use shared memory, and all others the network.
#pragma once
#include <array>
#include <vector>

#include "transport/transport.h"

namespace pycoll {

class HybridTransport final : public Transport {
 public:
  // Combines the two transports, once network.watch_node(node) has returned true. has_messages() says whether
  // point-to-point messages are in flight.
  HybridTransport(Transport& network, Transport& node, const std::vector<int>& node_of,
                  std::function<bool()> has_messages);
  ~HybridTransport() override { node_.peers().set_group(nullptr, {}); }

  std::string name() const override { return network_.name(); }
  Pipeline pipeline() const override { return network_.pipeline(); }
  size_t longest_early_send() const override { return network_.longest_early_send(); }
  double round_trip() const override { return network_.round_trip(); }
  LinkSpeed speed() const override { return network_.speed(); }
  uint32_t tags() const override { return network_.tags(); }
  Peers& peers() override { return network_.peers(); }

  Ticket post_send(int peer, ConstBytes bytes, Traffic traffic) override;
  Ticket post_typed(int peer, TypedBytes bytes, Traffic traffic) override;
  Ticket post_header(int peer, ConstBytes bytes, Traffic traffic) override;
  Ticket post_batched(int peer, ConstBytes bytes, Traffic traffic) override;
  Ticket post_recv(int peer, Bytes bytes, Traffic traffic) override;
  std::vector<int> senders() override;
  void wait(Ticket ticket, Deadline deadline) override;
  bool test(Ticket ticket) override;
  void progress() override;
  void wait_until(const std::function<bool()>& ready, int peer, Deadline deadline) override;
  bool has_moved() override { return network_.has_moved() || node_.has_moved(); }
  void abandon() override;
  // Advances a collective's network messages during a wait in shared memory. Returns false if there are none.
  bool progress_network();

 private:
  struct Posted {
    Ticket ticket;
    int peer;
    bool is_local, is_collective;
  };
  Ticket post(auto method, int peer, auto bytes, Traffic traffic);
  Transport& side(bool is_local) { return is_local ? node_ : network_; }
  void release(Ticket ticket);

  Transport &network_, &node_;
  const std::function<bool()> has_messages_;
  std::vector<int> neighbours_, node_rank_;  // The second is -1 for ranks of other nodes.
  std::vector<Posted> posted_;
  std::vector<Ticket> free_;
  std::array<size_t, 2> open_{};  // a collective's tickets on the network, and in shared memory
};

}  // namespace pycoll

// The ranks that one operation runs on, and the deadline it must meet: what algorithms are written against.
#pragma once
#include <cassert>
#include <vector>

#include "core/interrupt.h"
#include "trace/phases.h"
#include "transport/early_sends.h"
#include "transport/shared_devices.h"
#include "transport/shared_memory.h"
#include "transport/transport.h"

namespace pycoll {

class Net {
 public:
  // Wraps a transport for one operation. `early_sends` holds those of its messages that have been sent already.
  Net(Transport& transport, Deadline deadline, EarlySends* early_sends = nullptr)
      : transport_(transport), deadline_(deadline), early_sends_(early_sends), rank_(transport.rank()) {}

  // Returns a subgroup whose member i is rank members[i] here. This rank must be among them.
  Net among(const std::vector<int>& members, EarlySends* early_sends = nullptr) const {
    Net net(transport_, deadline_, early_sends);
    net.rank_ = -1;
    net.members_.reserve(members.size());
    for (size_t i = 0; i < members.size(); ++i) {
      net.members_.push_back(global(members[i]));
      if (members[i] == rank_) net.rank_ = int(i);
    }
    assert(net.rank_ >= 0);
    return net;
  }

  // Returns the same group on the transport for host memory.
  Net of_host() const {
    Net net(transport_.of_host(), deadline_);
    net.rank_ = rank_;
    net.members_ = members_;
    return net;
  }

  int rank() const { return rank_; }
  int size() const { return members_.empty() ? transport_.size() : int(members_.size()); }
  // Returns a member's rank in the job, by which error messages name it.
  int world_rank(int member) const { return transport_.peers().world_rank(global(member)); }
  Pipeline pipeline() const { return transport_.pipeline(); }
  double round_trip() const { return transport_.round_trip(); }
  LinkSpeed speed() const { return transport_.speed(); }

  // Posts a send. If any post or wait fails, all transfers of the operation are abandoned, since their buffers may be
  // on the caller's stack.
  Transport::Ticket post_send(int to, TypedBytes out) {
    if (early_sends_ && early_sends_->waits()) {
      assert(early_sends_->next().to == to && early_sends_->next().bytes.size() == out.size());
      return early_sends_->take();
    }
    transport_.account(out.size());
    const Transport::Ticket label = note_post(to, 0, out.size());
    return label | or_abandon([&] { return transport_.post_typed(global(to), out, Traffic::collective); });
  }
  // Posts a short send that may travel with the next one, as Transport::post_header() does.
  Transport::Ticket post_header(int to, ConstBytes out) {
    transport_.account(out.size());
    const Transport::Ticket label = note_post(to, 0, out.size());
    return label | or_abandon([&] { return transport_.post_header(global(to), out, Traffic::collective); });
  }
  Transport::Ticket post_recv(int from, Bytes in) {
    const Transport::Ticket label = note_post(from, kIncoming, in.size());
    return label | or_abandon([&] { return transport_.post_recv(global(from), in, Traffic::collective); });
  }
  void wait(Transport::Ticket ticket) {
    const int peer = int(ticket >> kPeerShift);
    if (phases_) phases_->begin_wait(peer);
    or_abandon([&] { transport_.wait(ticket & (kIncoming - 1), deadline_); });
    if (phases_) phases_->end_wait(peer);
    if (phases_ && (ticket & kIncoming)) phases_->received(peer);
  }
  // Waits for a peer's first message of the operation. After a Suspension, the ticket is to be waited for again.
  void await_arrival(Transport::Ticket ticket) {
    const Peers::Waiting waiting(transport_.peers(), Peers::Awaited::arrival);
    wait(ticket);
  }
  // Records in the trace that all ranks have entered the operation, so later waits are for their data.
  void all_came() {
    if (phases_) phases_->all_came();
  }
  // Abandons the messages in flight. Call it before throwing while there are any.
  void abandon() { transport_.abandon(); }

  void send(int to, TypedBytes out) { wait(post_send(to, out)); }
  void recv(int from, Bytes in) { wait(post_recv(from, in)); }
  void exchange(int to, TypedBytes out, int from, Bytes in) {
    const auto receiving = post_recv(from, in);
    const auto sending = post_send(to, out);
    wait(receiving);
    wait(sending);
  }

  void offload(const Offload::Collective& collective) { transport_.offload->run(collective, transport_, deadline_); }

  // Returns the memory common to all members, or null; a subgroup of a transport has none.
  SharedMemory* shared() const { return members_.empty() ? transport_.shared() : nullptr; }
  SharedDevices* devices() const { return members_.empty() ? transport_.devices() : nullptr; }
  Deadline deadline() const { return deadline_; }

 private:
  // The bits above the transport's own ticket hold the direction and the peer, for the trace.
  static constexpr int kPeerShift = 40;
  static constexpr Transport::Ticket kIncoming = Transport::Ticket(1) << (kPeerShift - 1);
  Transport::Ticket note_post(int member, Transport::Ticket direction, size_t bytes) {
    if (!phases_) return 0;
    const int peer = world_rank(member);
    phases_->posted(peer, direction == kIncoming, bytes);
    return Transport::Ticket(peer) << kPeerShift | direction;
  }

  template <class Step>
  auto or_abandon(Step&& step) -> decltype(step()) {
    try {
      return step();
    } catch (const Suspension&) {
      throw;
    } catch (...) {
      transport_.abandon();
      throw;
    }
  }
  int global(int member) const { return members_.empty() ? member : members_[size_t(member)]; }

  Transport& transport_;
  Deadline deadline_;
  EarlySends* early_sends_;
  trace::Phases* const phases_ = trace::Phases::current;
  int rank_;
  std::vector<int> members_;
};

}  // namespace pycoll

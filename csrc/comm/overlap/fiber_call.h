// A collective that runs on a fiber, so that its thread can run others while it waits for a message.
#pragma once
#include <memory>
#include <optional>
#include <unordered_map>

#include "comm/overlap/fiber_device.h"
#include "comm/runner.h"
#include "core/fiber.h"
#include "core/memory_owner.h"
#include "core/work.h"

namespace pycoll {

// A fiber with its own scratch memory, which runs one collective after another.
class FiberCall {
 public:
  // Once `failure` is set, the transports must not be used, and every wait raises it.
  FiberCall(Routes routes, const Planning& planning, const std::vector<int>& node_of, std::exception_ptr& failure);

  // Runs the call until it has to wait. The deadline applies only to waits for a device.
  void begin(Call& call, std::shared_ptr<Work> work, uint32_t tag, Deadline deadline);
  // Whether resume() would make progress.
  bool is_ready() const { return !has_ended() && (failure_ || !(awaited_.transport || awaited_.ready)); }
  // Tests the awaited message, and returns is_ready(). Raises as Transport::test() does.
  bool test();
  // Continues the call until it has to wait again.
  void resume();
  bool has_ended() const { return fiber_.has_ended(); }

  // Return the peer, as a rank of the group, and the kind of data that an unfinished call waits for.
  int awaited_peer() const { return awaited_.peer; }
  Peers::Awaited awaited() const { return awaited_.what; }
  // Whether it has yet to start, because a device computes its input. That device wakes no transport.
  bool awaits_device() const { return awaits_device_; }
  // Whether all ranks are known to have begun the same call.
  bool is_agreed() const { return world_.is_agreed(); }
  // Adds time that the thread has waited while this call was the oldest. No other suspended time counts for the call.
  void add_wait(Ticks span) { suspended_ += span; }

  const Call& call() const { return *call_; }
  uint32_t tag() const { return world_.tag_of(Traffic::collective); }
  // These are for a call that has ended.
  const std::exception_ptr& error() const { return error_; }
  uint64_t wire_bytes() const { return total_bytes() - bytes_before_; }
  void end_event(trace::Outcome outcome, Ticks blocked);
  std::shared_ptr<Work> take_work();

 private:
  // The transport that a fiber's algorithms use. Its messages have the call's tag, and its waits yield. It has its own
  // Peers, since the group's show only the oldest call.
  class Proxy final : public Transport {
   public:
    // `ranks` has the group's rank of each member of `target`.
    Proxy(FiberCall& owner, Transport& target, std::vector<int> ranks);

    std::string name() const override { return target_.name(); }
    Pipeline pipeline() const override { return target_.pipeline(); }
    size_t longest_early_send() const override { return target_.longest_early_send(); }
    double round_trip() const override { return target_.round_trip(); }
    LinkSpeed speed() const override { return target_.speed(); }
    SharedMemory* shared() override { return target_.shared(); }
    Peers& peers() override { return peers_; }

    Ticket post_send(int peer, ConstBytes bytes, Traffic traffic) override;
    Ticket post_typed(int peer, TypedBytes bytes, Traffic traffic) override;
    Ticket post_header(int peer, ConstBytes bytes, Traffic traffic) override;
    Ticket post_recv(int peer, Bytes bytes, Traffic traffic) override;
    void wait(Ticket ticket, Deadline deadline) override;
    bool test(Ticket ticket) override;
    void wait_until(const std::function<bool()>& ready, int peer, Deadline deadline) override;
    void abandon() override;

    void begin(uint32_t tag);
    bool is_agreed() const { return peers_.is_agreed; }

   private:
    struct OwnPeers final : Peers {
      using Peers::Peers;
      void agree(const Signature&) override { is_agreed = true; }
      bool is_agreed = false;
    };
    Ticket post(auto method, int peer, auto bytes, Traffic traffic);

    FiberCall& owner_;
    Transport& target_;
    const std::vector<int> ranks_;
    OwnPeers peers_;
    std::unordered_map<Ticket, int> peer_of_;
  };

  // A message, or a condition.
  struct Awaited {
    Transport* transport = nullptr;  // null once the message is complete
    Transport::Ticket ticket = 0;
    int peer = 0;
    Peers::Awaited what = Peers::Awaited::data;
    const std::function<bool()>* ready = nullptr;  // null once it has returned true
  };

  void run_on_device(Deadline deadline);
  std::optional<FiberDevice::Scope> device_scope();
  void await(const Awaited& awaited);
  void abandon();
  uint64_t total_bytes() const { return world_.wire_bytes() + (node_ ? node_->wire_bytes() : 0); }

  Transport& transport_;  // of the whole group
  std::exception_ptr& failure_;
  const std::vector<int>& node_of_;
  Proxy world_;
  std::unique_ptr<Proxy> node_;
  CollectiveRunner runner_;
  Fiber fiber_;

  // These belong to the call under way.
  Call* call_ = nullptr;
  std::shared_ptr<Work> work_;
  std::exception_ptr error_;
  Awaited awaited_;
  bool has_abandoned_ = false, awaits_device_ = false;
  uint64_t bytes_before_ = 0;
  // Thread-local state, which is switched in while the fiber runs.
  trace::Phases* phases_ = nullptr;
  const CallerArrays* arrays_ = nullptr;
  Ticks suspended_ = 0;  // the time of its last suspension, plus its own waits

  std::optional<FiberDevice> device_;  // It is declared last, since it uses the fiber's transport to the end.
};

}  // namespace pycoll

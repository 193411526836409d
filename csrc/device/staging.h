// Sends device memory over any transport. Messages are cut into segments, which go device -> pinned host memory ->
// transport -> pinned host memory -> device. Several are under way at once, so that copies in both directions and the
// transport work at the same time. A CUDA-aware MPI gets segments in device memory instead, and never the arrays
// themselves, since it cannot cancel a transfer after a failure. Segments that it has at that time stay allocated.
//
// The caller's memory is always on the device. A receive is complete when its copies are enqueued and the operation's
// stream waits for them: what is enqueued there next finds the data.
#pragma once
#include <deque>
#include <map>
#include <memory>
#include <vector>

#include "core/device_stream.h"
#include "device/bounce.h"
#include "device/segment_pool.h"
#include "transport/transport.h"

namespace pycoll {

class Staging final : public Transport {
 public:
  // Wraps `inner` for operations on `stream`. `bounce` is null if the ranks share no memory.
  Staging(Transport& inner, DeviceStream& stream, std::unique_ptr<DeviceBounce> bounce);

  std::string name() const override { return inner_.name(); }
  Pipeline pipeline() const override;
  double round_trip() const override { return inner_.round_trip(); }
  LinkSpeed speed() const override { return inner_.speed(); }
  bool takes(Device device) const override { return device == stream_.device(); }
  Transport& of_host() override { return inner_; }

  Ticket post_send(int peer, ConstBytes bytes, Traffic traffic) override { return post_typed(peer, bytes, traffic); }
  Ticket post_typed(int peer, TypedBytes bytes, Traffic traffic) override;
  Ticket post_recv(int peer, Bytes bytes, Traffic traffic) override;
  void wait(Ticket ticket, Deadline deadline) override;
  bool test(Ticket ticket) override;
  void wait_until(const std::function<bool()>& ready, int peer, Deadline deadline) override;
  void abandon() override;

  Peers& peers() override { return inner_.peers(); }
  DeviceBounce* devices() override { return bounce_.get(); }
  // Ends an operation: starts monitoring its peers, and tops up the pools.
  void watch(Deadline deadline, bool captured) {
    if (bounce_) bounce_->watch(deadline, captured);
    pinned_.top_up();
    on_device_.top_up();
  }
  // Frees the segments. The operation's stream must be done.
  void close() {
    progress();
    pinned_.trim();
    on_device_.trim();
  }
  // Frees the segments once the operation's stream is done. Only the destructor may follow.
  void close_late() {
    pinned_.close_after(stream_);
    on_device_.close_after(stream_);
  }

 private:
  struct Segment {
    SegmentPool* pool;
    std::byte* memory;
    size_t bytes;
    std::unique_ptr<DeviceEvent> copied;  // until the copy from or to the device is done
    Ticket ticket = 0;                    // the inner transport's, once posted
    bool posted = false;
  };
  struct Transfer {
    std::byte* data;
    size_t bytes;
    int peer;
    Traffic traffic;
    bool sending;
    DType dtype = DType::u8;            // the element type of a send
    size_t begun = 0, ended = 0;        // bytes
    std::deque<Segment> segments = {};  // begun and not ended, in order
  };
  // The key of a queue of messages to or from one peer, which travel in the order posted.
  struct Line {
    int peer;
    Traffic traffic;
    bool sending;
    auto operator<=>(const Line&) const = default;
  };

  Ticket post(Transfer transfer);
  void progress();
  void advance(std::deque<Ticket>& line);
  bool may_begin(const Transfer& transfer, bool first) const;
  bool is_device_behind() const;
  Segment take_segment(size_t bytes);
  void begin(Transfer& transfer);
  void post_copied(Transfer& transfer);
  void end_segments(Transfer& transfer);
  bool complete(Ticket ticket);
  std::unique_ptr<DeviceEvent> mark(DeviceStream& stream);

  Transport& inner_;
  DeviceStream& stream_;
  DeviceStream &to_host_, &to_device_;
  const std::unique_ptr<DeviceBounce> bounce_;
  SegmentPool pinned_, on_device_{SegmentPool::Memory::device};
  std::map<Ticket, Transfer> transfers_;
  std::map<Line, std::deque<Ticket>> lines_;
  std::deque<Segment> landed_;                        // received segments that are being copied to the device
  std::vector<std::unique_ptr<DeviceEvent>> events_;  // free events for reuse
  size_t copying_ = 0;                                // segments on their way to the host
  size_t landed_bytes_ = 0;
  Ticket last_ = 0;
};

}  // namespace pycoll

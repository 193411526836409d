// A transport that sends nothing and writes down who would send what to whom.
#pragma once
#include <map>
#include <vector>

#include "core/dry_run.h"
#include "transport/transport.h"

namespace pycoll {

// One rank's trace, in program order.
struct Event {
  enum class Kind : uint8_t { post_send, post_recv, wait, barrier, access, task };
  Kind kind;
  int peer;       // post_send, post_recv, access; task: which one
  size_t bytes;   // post_send, post_recv, access; task: its count
  size_t ticket;  // post_send, post_recv: its own; wait: the one waited for
};

// Rank `rank` of a recorded run, which appends its events to `trace`.
class Recorder : public Transport {
 public:
  Recorder(std::vector<Event>& trace, int rank, int size);
  std::string name() const override { return "recorder"; }
  Ticket post_send(int peer, ConstBytes bytes, Traffic traffic) override;
  Ticket post_recv(int peer, Bytes bytes, Traffic traffic) override;
  void wait(Ticket ticket, Deadline deadline) override;
  bool test(Ticket ticket) override;
  void wait_until(const std::function<bool()>&, int, Deadline) override {}
  void abandon() override {}
  Peers& peers() override { return peers_; }
  Pipeline pipeline() const override { return pipeline_; }
  void set_pipeline(Pipeline pipeline) { pipeline_ = pipeline; }
  double round_trip() const override { return round_trip_; }
  void set_round_trip(double seconds) { round_trip_ = seconds; }
  // Makes each short receive return what this rank last sent in a message of that length, as a symmetric peer would. So
  // signatures agree, and announced lengths are valid.
  void mirror() { mirrors_ = true; }
  // Records the work that a kernel would do at this point of the trace.
  void note(Task task, size_t count);

 private:
  std::vector<Event>& trace_;
  size_t tickets_ = 0;
  Pipeline pipeline_ = Transport::pipeline();
  double round_trip_ = 0;
  bool mirrors_ = false;
  size_t handshake_bytes_ = 0;                     // the first message's length; later ones as long do not replace it
  std::map<size_t, std::vector<std::byte>> sent_;  // the last short message of each length
  std::map<Ticket, Bytes> awaited_;                // short messages
  Peers peers_;
};

}  // namespace pycoll

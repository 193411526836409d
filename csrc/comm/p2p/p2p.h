// Point-to-point operations, in a traffic class of their own. A receive takes the first message of its tag from its
// source, or the one that arrived first from any source. Unexpected messages, which have no receive yet, are buffered.
// p2p_credit.cc bounds the memory that those take.
#pragma once
#include <atomic>
#include <exception>
#include <list>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <tuple>
#include <utility>
#include <vector>

#include "comm/call.h"
#include "comm/p2p/message_header.h"
#include "comm/p2p/passage.h"
#include "core/deadline.h"
#include "core/wait_clock.h"
#include "core/work.h"
#include "transport/transport.h"

namespace pycoll {

// Limits on the bytes of unexpected messages that a rank buffers, from all senders together.
struct BufferLimits {
  uint64_t budget = 32 << 20;
  uint64_t most = 1 << 30;  // the limit while the rank waits without making progress
};

class PointToPoint {
 public:
  // `patience` is the seconds after which a stopped peer counts as failed, whatever the operation's timeout.
  PointToPoint(Transport& transport, const double& patience, trace::Trace& trace, BufferLimits limits = {},
               Outboxes* outboxes = nullptr);

  // Starts a send, recv or sendrecv, whose `work` poll() finishes. If `work` is null, the caller completes it with
  // finish(). `awaited` is the Work that the program waits for, if that is another one; `work` must keep it alive.
  void start(const Call& call, Deadline deadline, std::shared_ptr<Work> work, const Work* awaited = nullptr);
  // Whether a send or recv would complete at once. It polls for a few microseconds for a message that has not arrived.
  bool is_ready(const Call& call);
  // Waits for the operation that has no Work, and raises its error. The transport calls poll() meanwhile. Call it again
  // after a Suspension. Returns false once makes_way() is true, and leave_to_poll() must then follow.
  bool finish(const std::function<bool()>& makes_way);
  void leave_to_poll(std::shared_ptr<Work> work) { blocking_->work = std::move(work); }
  // Advances all operations, and finishes the Work of each that is done.
  void deliver();
  // Calls deliver(), and returns whether operations are still under way or messages are being buffered. Raises if a
  // peer is gone or a deadline has passed.
  bool poll();
  bool has_operations() const { return !operations_.empty(); }
  // Finishes all operations with this error. The transport must have abandoned its transfers.
  void fail(const std::exception_ptr& error);
  // Switches to Gloo's rules: a peer's death fails only the messages that need that peer, and closing waits for no
  // peer.
  void follow_gloo() { follows_gloo_ = true; }
  // Records that the communicator is closing. Any thread may call it.
  void begin_closing() { closing_since_ = Deadline::now(); }
  // Returns the bytes of all sends so far.
  uint64_t wire_bytes() const { return wire_bytes_; }
  // Return how many operations with a Work poll() has finished successfully, and with an error of their own. Any thread
  // may call them.
  uint64_t finished() const { return finished_.load(std::memory_order_relaxed); }
  uint64_t refused() const { return refused_.load(std::memory_order_relaxed); }

 private:
  struct Operation;
  // A payload that arrives in parts.
  struct Assembly {
    Buffer to;                // Its elements are bytes.
    MessageStaging* passage;  // set if `to` is on a device
    size_t done = 0;
  };
  // A payload that is in flight.
  struct Transfer {
    std::optional<Transport::Ticket> ticket = {};
    std::shared_ptr<Assembly> assembly = nullptr;
  };
  // A message that cannot go straight into a receive's buffer: it came before the receive, does not fit it, or is only
  // requested.
  struct Message {
    enum class State { requested, cleared, posted } state = State::requested;  // of its payload
    Signature signature;
    int64_t arrival = 0;
    Operation* receive = nullptr;
    std::unique_ptr<std::byte[]> payload = nullptr;
    Transfer transfer = {};
  };
  using Key = std::tuple<int, uint64_t, uint64_t>;  // the peer, the tag, and a number that gives the order
  using Messages = std::map<Key, Message>;

  struct Direction {
    // Only a receive is queued or has a message aside, and only a send is requested or waits for its header.
    enum class State { absent, queued, aside, requested, header, payload, done } state = State::absent;
    Buffer buffer;  // sends only read it
    int peer = 0;
    MessageHeader header;               // used only by sends
    Transport::Ticket ticket = 0;       // the transfer of the header
    Transfer transfer = {};             // A send posts its header and payload at once.
    MessageStaging* passage = nullptr;  // set if the buffer is on a device
    uint64_t tag = 0;
    uint64_t sequence = 0;                              // the message's number between this pair of ranks
    Ticks matched = 0;                                  // when a receive got its header
    Messages::node_type message;                        // the buffered message, in State::aside
    bool is_cleared = false, has_sent_blocked = false;  // for a send that has posted a request

    bool is_open() const { return state != State::absent && state != State::done; }
  };
  struct Operation {
    Operation(const Call& call, Deadline due, std::shared_ptr<Work> finished, uint64_t place_in_order)
        : deadline(due),
          own_timeout(call.timeout),
          work(std::move(finished)),
          kind(call.kind),
          enqueued(call.enqueued),
          started(ticks()),
          lenient(call.lenient),
          owner(call.owner),
          number(place_in_order) {}

    Direction sending, receiving;
    Deadline deadline;
    double own_timeout;  // in seconds; 0 means the communicator's timeout
    std::shared_ptr<Work> work;
    Kind kind;
    std::exception_ptr error;
    Ticks enqueued, started;
    bool lenient;
    std::weak_ptr<void> owner;  // keeps its buffers alive
    uint64_t number;
    std::list<Operation>::iterator place = {};
    const Work* awaited = nullptr;
    Operation* next_sending = nullptr;
    bool is_timed = false;     // Its deadline has started.
    bool was_awaited = false;  // A thread was waiting for it at the last check.
    double progressed = 0;     // when its data, or data that it is queued behind, last arrived
    // The first check at which it was awaited, and how many messages had begun by then. Later messages do not extend
    // its deadline.
    Peers::WaitBegin wait_begin = {};
    uint64_t messages_before = 0;
    // The time of the program's last poll that a check has seen, and of its first poll since WaitClock::operations()
    // became `others`.
    double polled = 0, first_polled = 0;
    uint64_t others = UINT64_MAX;
    // It has ended, although the transport still has tickets for it. `kept` then keeps its buffers alive.
    bool is_abandoned = false;
    std::shared_ptr<void> kept = nullptr;

    // Returns the Work that the program holds, which lives as long as `work`, or null if the caller waits in finish().
    const Work* programs_work() const { return work && awaited ? awaited : work.get(); }
    Ticks blocked() const { return work ? programs_work()->blocked() : started; }
    bool is_open() const { return sending.is_open() || receiving.is_open(); }
  };
  struct Notice {
    MessageHeader header;
    Transport::Ticket ticket = 0;
  };
  struct Peer {
    // Payloads follow their headers in order, so one header is received at a time.
    MessageHeader header;
    Transport::Ticket ticket = 0;
    bool is_listening = false, has_header = false;
    int64_t arrival = 0;           // when that header arrived, or 0 until arrival_of() computes it
    int64_t earliest = 0;          // No message that is still unread has arrived before this.
    int64_t last_empty = 0;        // the time of the last check that found no message
    size_t listeners = 0;          // directions that wait for one of its headers
    uint64_t sent = 0, heard = 0;  // the numbers of messages to the peer and from it
    // Flow control, in units of cost_of(). `spent` and `credited` are totals for what this rank sends.
    uint64_t spent = 0, credited = 0;
    uint64_t accepted = 0, consumed = 0;  // totals of the peer's payloads that were admitted, and that were matched
    uint64_t granted = 0;                 // the last credit that it was sent
    uint64_t widened = 0, lent = 0;       // credit beyond its first window: permanent, and currently lent
    uint64_t held_up = 0;                 // the sequence of the request that it waits for, or last waited for
    bool is_drained = false;              // Its headers are read although no receive wants them.
    // a list of the sends in the transport, linked by next_sending
    Operation *sending = nullptr, *last_sending = nullptr;
    std::map<uint64_t, Operation*> requested;         // sends, by sequence
    std::map<uint64_t, Message*> requests;            // the peer's requests, until their payloads arrive
    std::set<uint64_t> blocked;                       // The peer waits for these of its requests.
    std::list<Notice> notices;                        // in the transport
    std::list<Operation*> sending_parts;              // Only the first sends any.
    std::list<Transport::Ticket> parts_sent;          // in the transport
    std::list<std::shared_ptr<Assembly>> assemblies;  // Only the first receives parts.
    bool has_part = false;                            // `header` is a part's, which has not arrived yet.
    bool ignores_credit = false;                      // for sends that are awaited, until the peer answers
    bool is_active = false;
    // Set once a rank starts no more operations: how many of the other's messages it has seen.
    std::optional<uint64_t> its_closing, own_closing;
    // When this rank last checked whether the peer's process is stopped, and since when it has been, or 0 if it runs.
    double looked = 0, stopped = 0;
  };

  // Returns the number by which error messages name a rank.
  int name(int rank) const { return transport_.peers().world_rank(rank); }
  Peer& peer_of(int rank) { return peers_[size_t(rank)]; }
  // Returns the credit that a message takes, which includes the memory for its bookkeeping.
  static uint64_t cost_of(size_t bytes) { return bytes + 192; }
  static size_t bytes_of(const Signature& sent) { return sent.count * size_of(sent.dtype); }

  // p2p.cc
  void progress();
  void activate(int rank);
  bool complete(Transfer& transfer);
  void mark_done(Operation& operation, Direction& d);
  void remove(Operation& operation);

  // p2p_send.cc
  void post_send(const Call& call, Operation& operation);
  bool has_credit(const Peer& peer, size_t bytes) const {
    return peer.spent + cost_of(bytes) <= peer.credited + window_;
  }
  void send_payload(Operation& operation);
  void send_requested(Operation& operation);
  void take_credit(int rank, uint64_t total);
  void tell_blocked(Operation& operation);
  void notify(int rank, MessageHeader::Frame frame, const Signature& signature);
  void advance_sends(int rank);

  // p2p_receive.cc
  void post_receive(const Call& call, Operation& operation);
  Messages::iterator earliest_aside(uint64_t tag);
  Operation* take_wanting(int rank, uint64_t tag);
  void unqueue(Operation& operation);
  bool peek(int rank);
  int64_t arrival_of(Peer& peer);
  void listen_to_all(int64_t until);
  void take_header(int rank);
  void take_message(int rank, const Signature& sent, bool has_payload);
  void take_payload(int rank, uint64_t sequence);
  void adopt(Operation& operation, Messages::node_type message);
  void compare(Operation& operation, int rank, const Signature& sent);
  Transfer receive_payload(int rank, Buffer to, MessageStaging* passage, const Signature& sent);
  void receive_aside(int rank, Message& message);
  void receive_in_place(Operation& operation, const Signature& sent);
  bool advance_receive(Operation& operation);

  // p2p_parts.cc
  void send_parts(int rank);
  void release_part(int rank);
  void begin_part(int rank);
  bool finish_part(int rank);

  // p2p_credit.cc
  static uint64_t window_of(BufferLimits limits, int ranks);
  uint64_t widest() const { return std::max(window_, limits_.budget / 4); }
  void grant(int rank, uint64_t least);
  void widen(int rank, size_t bytes);
  void clear(int rank, uint64_t sequence, Message& message);
  void consume(const Direction& d, const Signature& sent);
  void drain(double since);
  void clear_blocked(int rank);
  bool may_lend(const Peer& peer, uint64_t total);
  void warn_of_buffers();

  // p2p_waits.cc
  void look_around();
  void count_waits();
  void extend_deadlines();
  bool is_unattended(const Operation& operation, double now) const;
  void look_at_peer(Operation& operation, Direction& d);
  void look_at_process(int rank);
  void look_at_deadline(Operation& operation, Direction& d);
  void look_at_closing(Operation& operation, Direction& d, double now);
  void announce_closing();
  bool may_still_send(int source);
  bool cancel_for_lost_peer(const Operation& first, int rank);
  void cancel(Operation& operation, Direction& d, std::exception_ptr error);

  // p2p_events.cc
  trace::Event event_of(const Operation& operation, const Direction& d) const;
  void record(const Operation& operation, trace::Outcome outcome);
  void show_awaited();

  Transport& transport_;
  const double& patience_;
  trace::Trace& trace_;
  const BufferLimits limits_;
  Outboxes* const outboxes_;
  const uint64_t window_;              // the credit that a sender starts with
  uint64_t lent_ = 0, most_lent_ = 0;  // to all peers together: now, and at the peak
  std::optional<double> stalled_at_;   // WaitClock::waited() when a sender was first refused, since the last progress
  double seen_wait_ = 0, drains_until_ = 0;  // drains_until_ is 0 if no peer is being drained.
  bool lacks_credit_ = false;                // A thread waits for a send that has no credit.
  bool has_warned_ = false, has_failed_ = false;
  bool follows_gloo_ = false;
  bool shown_ = false;  // The trace shows a message as under way.
  std::vector<Peer> peers_;
  std::vector<int> active_;  // the peers that have transfers or receives under way
  std::list<Operation> operations_, abandoned_;
  std::map<Key, Operation*> wanted_;            // queued receives
  size_t any_source_ = 0;                       // how many of them accept any source
  std::map<Key, Operation*>::node_type spare_;  // It saves the next receive an allocation.
  Messages aside_;
  std::vector<Operation*> receiving_, done_;  // operations whose payloads are in flight, and those to finish
  Operation* blocking_ = nullptr;             // the last one that was started without a Work
  Operation* awaited_ = nullptr;              // A thread was waiting for it at the last check.
  uint64_t started_ = 0, ended_ = 0;          // counts of started operations and of ended directions
  uint64_t polled_at_ = 0;                    // started_ at the last progress()
  std::exception_ptr post_error_;             // for the next poll()
  double looked_ = 0;
  std::atomic<uint64_t> finished_{0}, refused_{0};
  std::atomic<double> closing_since_{0};
  uint64_t wire_bytes_ = 0;
};

}  // namespace pycoll

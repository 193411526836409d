// Streams: queues of operations, each worked off by a thread of its own.
//
// What CUDA may run late is held back, drawn by the seed: until the host waits for it, or for some milliseconds. So the
// work of one stream overtakes that of others, and the host, wherever nothing orders them.
#pragma once
#include <atomic>
#include <condition_variable>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <random>
#include <set>
#include <thread>
#include <vector>

#include "call.h"
#include "settings.h"
#include "vector_clock.h"

namespace stand_in {

struct Stream;
struct Capture;

struct Operation {
  Call call;
  std::function<void()> run;                      // none: there for the order only
  std::vector<std::shared_ptr<Operation>> after;  // of other streams
  Clock::time_point due;                          // held back until then, unless somebody waits for it
  Clock::time_point finished;
  bool done = false, awaited = false;  // awaited: by the host
  uint32_t line = 0;                   // its stream's
  uint64_t number = 0;                 // in its stream
  VectorClock clock;                   // what is done before it, itself included
  Stream* stream = nullptr;
  std::vector<Stream*> followers;              // that wait for it now
  std::shared_ptr<Capture> capture = nullptr;  // it is only a graph's, and its number there
};
using Ticket = std::shared_ptr<Operation>;

enum class Kind { legacy, blocking, non_blocking };  // blocking: ordered with the legacy default stream

struct Stream {
  int device = 0;
  Kind kind = Kind::blocking;
  int priority = 0;
  uint32_t line = 0;              // no other stream of this process ever had it
  VectorClock clock = {};         // of what it has done
  std::deque<Ticket> queue = {};  // its first is under way, or next
  uint64_t numbered = 0;
  uint64_t wanted = 0;  // operations up to this number are not held back
  bool started = false, destroyed = false;
  std::condition_variable changed = {};
  std::mt19937 random = {};
  std::shared_ptr<Capture> capture = nullptr;  // what it is given goes there
};

// All streams of the process. What is said of one holds for any thread.
class Streams {
 public:
  Streams() = default;

  Stream* create(int device, Kind kind, int priority);
  // Its work is still done.
  void destroy(Stream* stream);
  // The stream that a handle means on the current device.
  Stream& at(cudaStream_t handle, const Call& call);

  Ticket put(Stream& stream, const Call& call, std::function<void()> run, std::vector<Ticket> after = {});
  bool is_done(const Ticket& ticket);
  // The host asks, or waits: what it does from then on is behind the operation.
  bool tell(const Ticket& ticket);
  void wait(const Ticket& ticket, const Call& call);
  // Of all that the stream has been given.
  bool tell(Stream& stream);
  void wait(Stream& stream, const Call& call);
  void wait_for_device(int device, const Call& call);
  uint32_t draw(Stream& stream);

  // In these two the caller waits inside the driver, and the calls of all other threads wait with it.
  // Until the stream holds fewer operations than it can.
  void wait_for_room(Stream& stream, const Call& call);
  // Where kernels are loaded lazily and this one is not yet: until the device is done with those that were launched.
  void load(const void* kernel, int device, const Call& call);
  // At the start of every call.
  void enter_driver();

  // As after a kernel's illegal access: nothing more is done, and all calls return the error.
  void fail(cudaError_t error) { failure_ = error; }
  cudaError_t failure() const { return failure_; }

  // Begins nothing more, and waits a moment for what is under way.
  void halt();

 private:
  Stream* add(int device, Kind kind, int priority);
  // What the stream does last of what it has been given; null if all is done, which the host then knows.
  Ticket last(Stream& stream);
  void start(Stream& stream);
  void work(Stream& stream);
  void want(Operation& operation);
  void await(std::unique_lock<std::mutex>& lock, const Ticket& ticket, const Call& call);
  void stall(std::unique_lock<std::mutex>& lock, const std::vector<Ticket>& tickets, const Call& call);
  void finish(Operation& operation);
  VectorClock clock_of(int device, std::initializer_list<Kind> kinds);

  std::mutex mutex_;
  std::condition_variable done_;   // threads of the host wait for operations
  std::set<Stream*> all_;          // until their work is done
  std::map<int, Stream*> legacy_;  // the default stream of each device
  std::map<std::pair<std::thread::id, int>, Stream*> per_thread_;
  std::map<int, Ticket> newest_;                  // of each device whose streams share one queue
  std::set<std::pair<int, const void*>> loaded_;  // kernels, by device
  std::atomic<int> stalled_{0};                   // threads that wait inside the driver
  uint64_t created_ = 0;
  VectorClock host_;                                   // what the host knows to be done
  std::map<std::pair<int, Kind>, VectorClock> ended_;  // streams of a device that are no more
  int running_ = 0;
  bool halted_ = false;
  std::atomic<cudaError_t> failure_{cudaSuccess};
};

// The operation that this thread runs, or null.
const Ticket& current_operation();

}  // namespace stand_in

// A link made of one MPI communicator, over which all groups of its ranks send.
#pragma once
#include <mpi.h>

#include <atomic>
#include <cmath>
#include <list>
#include <optional>
#include <string>
#include <vector>

#include "core/device_runtime.h"
#include "core/fork.h"
#include "transport/link.h"
#include "transport/mpi/mpi_buffers.h"
#include "transport/mpi/mpi_tags.h"
#include "transport/mpi/mpi_thread.h"

namespace pycoll {

// Raises an MPI error code as TransportError("MPI_Isend: ... MPI's own sentence").
void check_mpi(int code, const char* call);
// Makes an MPI call at any thread level and checks its result, for set-up. Data move only under MPI_THREAD_MULTIPLE.
#define PYCOLL_MPI(call) ::pycoll::check_mpi(::pycoll::funneled([&] { return (call); }), #call)

// The control channel over MPI. A group's tags derive from its inbox number, so creating a group needs no MPI call,
// which could hang or abort on dead ranks.
class MpiLink final : public Link {
 public:
  // Takes ownership of `comm`. A rank of another host counts as silent while it leaves a question unanswered. A link
  // lives as long as its process.
  MpiLink(MPI_Comm comm, liveness::Timeouts timeouts);

  MPI_Comm comm() const { return comm_; }
  // Whether any thread of any rank may call MPI. Otherwise the link has no thread, and carries no data.
  bool has_threads() const { return has_threads_; }
  void forbid_threads() { has_threads_ = false; }
  // Returns the mutex to hold during each nonblocking MPI call: Open MPI 5.0 crashes in a send while another thread
  // finds out that the receiver has died.
  std::mutex& mutex() {
    if (exposed_.load(std::memory_order_relaxed) >= 0) [[unlikely]]
      bind_context();
    return mutex_;
  }
  // Records that MPI is about to get memory of this device. Any call of MPI may move it, and UCX before 1.19 needs a
  // CUDA context for that. So from now on, a thread that asks for the mutex gets one.
  static void expose(Device device) { exposed_.store(device.cuda); }
  // Makes polls treat the first device that the program uses as exposed, since it may give MPI device memory itself.
  static void follow_contexts() { follows_contexts_ = has_device_runtime(); }
  MpiBuffers& buffers() { return buffers_; }
  MpiTags& tags() { return tags_; }

  // The result of probe_network(), once a group of all ranks has needed it.
  std::optional<int> network;  // an MpiNetwork
  double rate = HUGE_VAL;

  uint32_t new_inbox() override;
  // Closes an inbox and frees its tags for a later group.
  void drop_inbox(uint32_t inbox);
  void introduce(int rank, ProcessId process) override;
  void tell(int rank, const Note& note) override;
  void flush() override;
  ProcessLiveness look_at(int rank, const Note& question) override;
  // Whether the end of the job is to wait no longer for a rank that is silent.
  bool is_past_patience(int rank);
  void heard(int rank) override;
  // Receives pending notes. In a job on one host, no thread does that.
  void poll() override;
  // Releases the memory that abandoned requests no longer need. This may take Python's lock.
  void release_abandoned();
  // Lets MPI move all requests of the process, if this thread may call it just now.
  void make_progress();
  // Starts the link's thread, which calls MPI while the program computes.
  void listen();
  bool has_message(int rank, int tag);

  // Runs the last barrier before MPI_Finalize; all ranks must call it. Returns "" if all have arrived, otherwise a
  // sentence that names the missing rank. No notes are sent or answered afterwards.
  std::string end();
  // Sends the pending notes and stops the link's thread.
  void stop();

 private:
  struct Other {
    Process process;  // if it is on this host
    bool introduced = false, remote = false;
  };
  struct Outgoing {
    Note note;
    MPI_Request request;
  };

  static void bind_context() noexcept;
  static void find_context() noexcept;
  void listen_for_notes();
  void take_deaths();
  void send(int rank, const Note& note);

  static inline std::atomic<int16_t> exposed_{-1};  // the device whose memory MPI got last
  static inline std::atomic<bool> follows_contexts_{false};
  const ForkDetector birth_;
  const MPI_Comm comm_;
  MpiTags tags_;
  MpiBuffers buffers_;
  std::vector<Other> others_;
  std::list<Outgoing> outgoing_;
  int thread_level_ = MPI_THREAD_SINGLE;
  std::atomic<bool> has_threads_{false};
  bool silent_ = false, ended_ = false;
  std::string obstacle_;
  int pidfds_ = 0;  // how many were requested
  std::atomic<bool> listening_{false}, stopping_{false};
};

}  // namespace pycoll

#include "transport/mpi/mpi_link.h"

#include <dlfcn.h>
#include <sched.h>

#include <algorithm>
#include <cstdio>
#include <system_error>
#include <thread>
#include <utility>

#include "core/deadline.h"
#include "core/device_stream.h"
#include "core/interrupt.h"
#include "transport/mpi/mpi_end.h"
#include "transport/transport.h"

#if __has_include(<mpi-ext.h>)
#include <mpi-ext.h>  // Open MPI declares its extensions apart
#endif

namespace pycoll {
namespace {

// The last barrier has tag 1, the probe 2, and inboxes those that follow.
constexpr int kNoteTag = 0;
constexpr double kRest = 0.02;  // seconds between two polls of the thread

using liveness::Detector;

thread_local bool is_listener = false;

// Returns the result of MPI_Comm_rank or MPI_Comm_size.
int number_of(MPI_Comm comm, int (*query)(MPI_Comm, int*)) {
  int number = 0;
  check_mpi(funneled([&] { return query(comm, &number); }), "mpi");
  return number;
}

// Ends the link at the start of MPI_Finalize, whoever has called that.
int before_finalize(MPI_Comm, int, void* link, void*) {
  const std::string obstacle = static_cast<MpiLink*>(link)->end();
  if (obstacle.empty()) return MPI_SUCCESS;
  std::fprintf(stderr, "pycoll: %s; this process ends without MPI_Finalize, which would wait for it\n",
               obstacle.c_str());
  std::fflush(nullptr);
  _exit(1);
}

}  // namespace

void check_mpi(int code, const char* call) {
  if (code == MPI_SUCCESS) return;
  char text[MPI_MAX_ERROR_STRING];
  int length = 0;
  funneled([&] { return MPI_Error_string(code, text, &length); });
  throw TransportError(
      concat(std::string(call).substr(0, std::string(call).find('(')), ": ", std::string(text, size_t(length))));
}

MpiLink::MpiLink(MPI_Comm comm, liveness::Timeouts timeouts)
    : Link(number_of(comm, MPI_Comm_rank), number_of(comm, MPI_Comm_size), timeouts), comm_(comm) {
  PYCOLL_MPI(MPI_Comm_set_errhandler(comm_, MPI_ERRORS_RETURN));
  PYCOLL_MPI(MPI_Query_thread(&thread_level_));
  has_threads_ = thread_level_ >= MPI_THREAD_MULTIPLE;
  int there = 0, key = 0;
  others_ = std::vector<Other>(size_t(size()));
  void* most_tags = nullptr;
  PYCOLL_MPI(MPI_Comm_get_attr(MPI_COMM_WORLD, MPI_TAG_UB, &most_tags, &there));
  if (there) tags_ = MpiTags(*static_cast<int*>(most_tags));
  PYCOLL_MPI(MPI_Comm_create_keyval(MPI_COMM_NULL_COPY_FN, &before_finalize, &key, nullptr));
  PYCOLL_MPI(MPI_Comm_set_attr(MPI_COMM_SELF, key, this));
}

// Only the link's own thread stays on the device. Others go back to theirs if it has a context.
void MpiLink::bind_context() noexcept {
  thread_local Device bound;
  const Device device{exposed_.load()};
  if (std::exchange(bound, device) == device) return;
  try {
    is_listener ? void(device_runtime().use(device)) : void(OnDevice(device));
  } catch (const DeviceError&) {  // The operation that uses the device reports it.
  }
}

void MpiLink::find_context() noexcept {
  if (!follows_contexts_ || exposed_ >= 0) return;
  try {
    if (const Device used = device_runtime().any_used(); !used.is_host()) expose(used);
  } catch (const DeviceError&) {  // There is no driver, or no device.
    follows_contexts_ = false;
  }
}

// Numbers whose tags an open group has are skipped.
uint32_t MpiLink::new_inbox() {
  for (;;) {
    const uint32_t inbox = Link::new_inbox();
    std::unique_lock lock(mutex());
    if (tags_.open(inbox)) return inbox;
    const bool full = tags_.is_full();
    lock.unlock();
    serve(inbox, nullptr);
    PYCOLL_CHECK_AS(TransportError, !full, "mpi: rank ", rank(), " has ", tags_.slots(),
                    " communicators, and no tags for another; close and delete those that it no longer needs");
  }
}

void MpiLink::drop_inbox(uint32_t inbox) {
  serve(inbox, nullptr);
  const std::lock_guard lock(mutex());
  tags_.close(inbox);
}

void MpiLink::introduce(int rank, ProcessId process) {
  {
    const std::lock_guard lock(mutex());
    Other& other = others_[size_t(rank)];
    if (rank == this->rank() || other.introduced) return;
    other.introduced = true;
    constexpr int kMostPidfds = 16;  // so that a rank's descriptors do not grow with its node
    const bool has_pidfd = process.pid && pidfds_++ < kMostPidfds;
    other.process = Process(process, has_pidfd ? Process::Watch::by_pidfd : Process::Watch::by_proc);
    other.remote = process.pid == 0;
    if (!other.remote || listening_ || !has_threads_) return;
  }
  listen();
}

// Ranks of other hosts ask this one while it computes.
void MpiLink::listen() {
  if (listening_.exchange(true)) return;
  const auto answer_all = [this] {
    is_listener = true;
    for (double pause = kRest; !stopping_; rest(pause)) {
      find_context();
      const std::lock_guard lock(mutex());
      listen_for_notes();
      buffers_.collect();
      detect(liveness::Tick{});
      pause = std::min(kRest, detector_.next_deadline() - Deadline::now());
    }
    listening_ = false;
  };
  try {
    std::thread(answer_all).detach();  // detached, so that a forked child can destroy the link
  } catch (const std::system_error& refused) {
    throw TransportError(
        concat("mpi: rank ", rank(), " could not start the thread that answers other hosts: ", refused.what()));
  }
}

void MpiLink::tell(int rank, const Note& note) {
  const std::lock_guard lock(mutex());
  if (!ended_) send(rank, note);
}

void MpiLink::flush() {
  const Deadline deadline = Deadline::after(liveness::timers::kFlush);
  for (bool empty = false; !empty && !deadline.passed(); sched_yield()) {
    const std::lock_guard lock(mutex());
    listen_for_notes();
    empty = outgoing_.empty();
  }
}

void MpiLink::send(int rank, const Note& note) {
  Outgoing& sent = outgoing_.emplace_back(Outgoing{note, MPI_REQUEST_NULL});
  amend(sent.note, rank);
  // A synchronous send completes on arrival. Other sends complete while they still wait for a connection.
  if (MPI_Issend(&sent.note, int(sizeof sent.note), MPI_BYTE, rank, kNoteTag, comm_, &sent.request) != MPI_SUCCESS)
    outgoing_.pop_back();  // The rank has died.
}

void MpiLink::poll() {
  const std::lock_guard lock(mutex());
  listen_for_notes();
  buffers_.collect();
}

void MpiLink::release_abandoned() {
  std::vector<std::shared_ptr<void>> released;
  const std::lock_guard lock(mutex());
  if (ended_ || !buffers_.has_abandoned()) return;
  buffers_.collect();
  released = buffers_.take_released();
}

// Under MPI_THREAD_SERIALIZED another thread of the program may be in MPI.
void MpiLink::make_progress() {
  constexpr int kProbes = 32;  // Each may move no more than a fragment.
  if (birth_.in_fork() || thread_level_ == MPI_THREAD_SERIALIZED) return;
  find_context();
  const std::unique_lock lock(mutex(), std::try_to_lock);
  int may_call = thread_level_ >= MPI_THREAD_MULTIPLE, there = 0;
  if (!lock || ended_) return;
  if (!may_call) MPI_Is_thread_main(&may_call);
  // Open MPI may yield in each probe, which on a crowded core takes a time slice.
  const double end = Deadline::now() + 1e-3;
  for (int i = 0; may_call && i < kProbes && Deadline::now() < end; ++i)
    MPI_Iprobe(rank(), kNoteTag, comm_, &there, MPI_STATUS_IGNORE);
}

bool MpiLink::has_message(int rank, int tag) {
  const std::lock_guard lock(mutex());
  int there = 0;
  return !ended_ && MPI_Iprobe(rank, tag, comm_, &there, MPI_STATUS_IGNORE) == MPI_SUCCESS && there;
}

void MpiLink::listen_for_notes() {
  outgoing_.remove_if([](Outgoing& sent) {
    int done = 0;
    return MPI_Test(&sent.request, &done, MPI_STATUS_IGNORE) != MPI_SUCCESS || done;
  });
  take_deaths();
  // Notes are probed for, since a receive from any source may never complete: in Open MPI 5.0 after a death, and in
  // MPICH 4 over UCX even though a note has come. The mutex keeps other threads out, and not every MPI has MPI_Improbe.
  for (;;) {
    int there = 0;
    MPI_Status status;
    Note note;
    if (MPI_Iprobe(MPI_ANY_SOURCE, kNoteTag, comm_, &there, &status) != MPI_SUCCESS || !there) return;
    if (MPI_Recv(&note, int(sizeof note), MPI_BYTE, status.MPI_SOURCE, kNoteTag, comm_, &status) != MPI_SUCCESS) return;
    detect(Detector::Reply{status.MPI_SOURCE});
    if (Note answer; take(note, answer) && !silent_) send(status.MPI_SOURCE, answer);
  }
}

// ULFM blocks receives from any source until each death has been acknowledged.
void MpiLink::take_deaths() {
#if defined(OPEN_MPI) && defined(MPIX_ERR_PROC_FAILED)  // MPICH 5.0 has these calls, and aborts in them
  // Open MPI 4 has the same ABI, but not these.
  static const auto acknowledge = reinterpret_cast<int (*)(MPI_Comm)>(dlsym(RTLD_DEFAULT, "MPIX_Comm_failure_ack"));
  static const auto acknowledged =
      reinterpret_cast<int (*)(MPI_Comm, MPI_Group*)>(dlsym(RTLD_DEFAULT, "MPIX_Comm_failure_get_acked"));
  MPI_Group dead, all;
  if (!acknowledge || acknowledge(comm_) != MPI_SUCCESS || acknowledged(comm_, &dead) != MPI_SUCCESS) return;
  int count = 0;
  MPI_Group_size(dead, &count);
  MPI_Comm_group(comm_, &all);
  for (int i = 0; i < count; ++i) {
    int rank = MPI_UNDEFINED;
    MPI_Group_translate_ranks(dead, 1, &i, all, &rank);
    if (rank >= 0) detect(Detector::Removed{rank, liveness::PeerState::dead});
  }
  MPI_Group_free(&dead);
  MPI_Group_free(&all);
#endif
}

MpiLink::ProcessLiveness MpiLink::look_at(int rank, const Note& question) {
  const std::lock_guard lock(mutex());
  listen_for_notes();
  Other& other = others_[size_t(rank)];
  if (health_of(rank).is_lost()) return ProcessLiveness::gone;
  if (!other.remote)
    return other.process.end()       ? ProcessLiveness::gone
           : other.process.stopped() ? ProcessLiveness::stopped
                                     : ProcessLiveness::alive;
  if (ended_ || silent_ || !has_threads_) return ProcessLiveness::alive;
  // The question serves as the heartbeat. MPI loses no message, so the detector's own retries are not sent.
  if (life_of(rank) == ProcessLiveness::alive && take_turn_to_ask(rank)) {
    send(rank, question);
    detect(Detector::Asked{rank});
  }
  return life_of(rank);
}

void MpiLink::heard(int rank) {
  const std::lock_guard lock(mutex());
  detect(Detector::Reply{rank});
}

// After a failure, ranks may have ended without notice.
bool MpiLink::is_past_patience(int rank) {
  const std::lock_guard lock(mutex());
  return has_seen_failure() || health_of(rank).silence >= timeouts().failure;
}

std::string MpiLink::end() {
  if (birth_.in_fork() || ended_) return obstacle_;
  obstacle_ = last_barrier(*this);
  if (obstacle_.empty()) {  // Drain the last notes, since MPICH complains of unreceived messages.
    {
      const std::lock_guard lock(mutex());
      silent_ = true;
    }
    flush();
    last_barrier(*this, liveness::timers::kFlush);
  }
  stop();
  return obstacle_;
}

void MpiLink::stop() {
  if (birth_.in_fork() || ended_) return;
  stopping_ = true;
  const Deadline deadline = Deadline::after(liveness::timers::kFlush);
  while (listening_ && !deadline.passed()) rest(kRest / 10);
  flush();
  const std::lock_guard lock(mutex());
  if (!ended_) buffers_.free_requests();
  ended_ = true;
}

}  // namespace pycoll

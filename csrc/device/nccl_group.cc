#include "device/nccl_group.h"

#include <sched.h>

#include <chrono>
#include <cstring>
#include <thread>
#include <vector>

#include "core/error.h"
#include "core/interrupt.h"
#include "core/scratch.h"
#include "device/trial.h"
#include "transport/net.h"

namespace pycoll {
namespace {

using Result = Nccl::Result;

constexpr double kGroupLook = 0.02;  // seconds between two checks for failures
constexpr int kYields = 1000;        // polls of NCCL before the thread begins to sleep
constexpr double kEndWithin = 2;     // seconds that NCCL gets to finalize
constexpr double kDying = 0.5;       // seconds to wait for a peer's death to show after an NCCL error

constexpr size_t kSumTried = 1 << 20;  // bytes

// Each rank sends an Offer to rank 0, which answers with a Verdict.
struct Offer {
  int32_t version;  // 0: it has no NCCL
  char device[32];
  char why[472];
};
struct Verdict {
  Nccl::UniqueId id;
  char refusal[1024];  // empty if the ranks are compatible
};

template <class Record>
Bytes bytes_of(Record& record) {
  return {reinterpret_cast<std::byte*>(&record), sizeof record};
}

template <size_t N>
void put(char (&field)[N], const std::string& text) {
  field[text.copy(field, N - 1)] = 0;
}

// Returns why NCCL would refuse these ranks or hang, or "" if it accepts them.
std::string refusal_of(const std::vector<Offer>& offers, const Peers& peers) {
  for (int rank = 0; rank < peers.size(); ++rank) {
    const Offer& offer = offers[size_t(rank)];
    if (!offer.version)
      return concat("wants NCCL, and rank ", peers.world_rank(rank), " ", offer.why,
                    "; `pip install nvidia-nccl-cu13`, or -cu12, brings it, and PYCOLL_NCCL names any other");
    if (offer.version != offers[0].version)
      return concat("wants one NCCL, and rank ", peers.world_rank(0), " has ", version_name(offers[0].version),
                    ", rank ", peers.world_rank(rank), " ", version_name(offer.version));
    for (int other = 0; other < rank; ++other)
      if (peers.member(other).host == peers.member(rank).host &&
          !std::strcmp(offers[size_t(other)].device, offer.device))
        return concat("wants a GPU for each rank, and ranks ", peers.world_rank(other), " and ", peers.world_rank(rank),
                      " share that at ", offer.device, " of host ", peers.member(rank).host);
  }
  return "";
}

}  // namespace

NcclGroup::NcclGroup(Transport& host, Peers& near, DeviceStream& stream, Deadline deadline, std::string_view operation)
    : host_(host), near_(near), stream_(stream) {
  Net net(host, deadline);
  Trial trial(net);
  try {
    if (trial.is_allowed()) {
      connect(trial, agree(deadline, operation));
      try_sum(trial, deadline);
    }
  } catch (...) {
    abort();
    throw;
  }
  if (!trial.failure().empty()) {
    abort();
    stream.synchronize(deadline, operation);
    trial.log_failure("pycoll's own algorithms take the place of NCCL");
    throw NcclUnusable(trial.failure());
  }
  watch_ = std::make_unique<DeviceWatch>(near, stream.device(), *this);
}

// Initializes the communicator, which takes long with many ranks.
void NcclGroup::connect(Trial& trial, const Nccl::UniqueId& id) {
  Nccl::Config config;
  const Result result = nccl_->comm_init(&comm_, host_.size(), id, host_.rank(), &config);
  trial.await_patiently([&] { return has_ended(result); }, "the start of NCCL");
}

// Tests an allreduce. The short timeout begins when every rank's stream has only the sum left to do, since NCCL
// connects to its peers in the first operation.
void NcclGroup::try_sum(Trial& trial, Deadline deadline) {
  const auto ranks = size_t(host_.size());
  Scratch scratch(&stream_);
  std::byte* x = nullptr;
  trial.run([&] {
    x = scratch.get(kSumTried).data();
    upload(x, pattern_of(size_t(host_.rank()) + 1, kSumTried), stream_, deadline);
  });
  Result result = Result::in_progress;
  trial.run([&] {
    result =
        nccl_->allreduce(x, x, kSumTried / sizeof(uint32_t), Nccl::Type::u32, Nccl::Op::sum, comm_, stream_.handle());
  });
  trial.await_patiently([&] { return has_ended(result); }, "the first call of NCCL");
  trial.run([&] { end_.record(stream_.handle()); });
  trial.await([&] { return has_ended(Result::in_progress) && end_.reached(); }, "its first sum");
  trial.run([&] {
    PYCOLL_CHECK_AS(DeviceError,
                    download(x, kSumTried, stream_, deadline) == pattern_of(ranks * (ranks + 1) / 2, kSumTried),
                    "it gave a wrong sum");
  });
  if (!trial.failure().empty()) abort();  // The memory must not be released behind a kernel that may never end.
}

// Whether NCCL is done with a call that returned `result`. Raises DeviceError if it has failed.
bool NcclGroup::has_ended(Result result) {
  if (result == Result::in_progress) result = state();
  PYCOLL_CHECK_AS(DeviceError, result == Result::success || result == Result::in_progress, sentence_of(result));
  return result == Result::success;
}

// Compares the ranks' versions and devices before any waits in NCCL, and returns the communicator's id.
Nccl::UniqueId NcclGroup::agree(Deadline deadline, std::string_view operation) {
  Offer own{};
  std::string why;
  nccl_ = find_nccl(why);
  own.version = nccl_ ? nccl_->version : 0;
  put(own.device, device_runtime().bus_address(stream_.device()));
  put(own.why, why);
  Net net(host_, deadline);
  Verdict verdict{};
  if (net.rank() == 0) {
    std::vector<Offer> offers(static_cast<size_t>(net.size()), own);
    for (int peer = 1; peer < net.size(); ++peer) net.recv(peer, bytes_of(offers[size_t(peer)]));
    std::string refusal = refusal_of(offers, host_.peers());
    if (refusal.empty())
      if (const Result status = nccl_->get_unique_id(&verdict.id); status != Result::success)
        refusal = concat("cannot be used: ", sentence_of(status));
    put(verdict.refusal, refusal);
    for (int peer = 1; peer < net.size(); ++peer) net.send(peer, bytes_of(verdict));
  } else {
    net.send(0, bytes_of(own));
    net.recv(0, bytes_of(verdict));
  }
  PYCOLL_CHECK(!verdict.refusal[0], operation, ": algo \"nccl\" ", verdict.refusal);
  return verdict.id;
}

NcclGroup::~NcclGroup() {
  watch_.reset();
  if (comm_ && nccl_->comm_finalize(comm_) != Result::success)
    for (const Deadline grace = Deadline::after(kEndWithin); state() == Result::in_progress && !grace.passed();)
      std::this_thread::sleep_for(std::chrono::milliseconds(1));
  if (comm_ && state() == Result::success) {
    nccl_->comm_destroy(comm_);
    comm_ = nullptr;
  }
  abort();
}

void NcclGroup::run(const Call& call, Deadline deadline, std::string_view operation) {
  watch_->arm(deadline);
  Result result = Result::in_progress;  // If the communicator is gone, state() raises the reason.
  {
    const std::lock_guard lock(mutex_);
    if (comm_) result = call(*nccl_, comm_);
  }
  wait(result, deadline, operation);
  end_.record(stream_.handle());
  watch_->begin(stream_, deadline);
}

// Waits until NCCL is done with a call that returned `result`, whatever its device does then. If that fails, what the
// call may have enqueued is aborted.
void NcclGroup::wait(Result result, Deadline deadline, std::string_view operation) try {
  const auto done = [&] {
    if (result == Result::in_progress) result = state();
    return result != Result::in_progress;
  };
  auto last_check = Deadline::Clock::now();
  for (int i = 0; !done(); ++i) {
    if (i < kYields)
      sched_yield();
    else
      std::this_thread::sleep_for(std::chrono::microseconds(50));
    const auto now = Deadline::Clock::now();
    if (now - last_check < std::chrono::duration<double>(kGroupLook)) continue;
    last_check = now;
    poll_interrupt();
    host_.peers().check_deaths(done);
    if (deadline.passed() && !done()) host_.peers().expire(others());
  }
  if (result == Result::success) return;
  for (const Deadline grace = Deadline::after(kDying); !grace.passed(); sched_yield())
    host_.peers().check_deaths([] { return false; });
  throw DeviceError(concat(operation, ": ", sentence_of(result)));
} catch (...) {
  abort();
  throw;
}

std::vector<int> NcclGroup::others() const {
  std::vector<int> ranks;
  for (int rank = 0; rank < host_.size(); ++rank)
    if (rank != host_.rank()) ranks.push_back(rank);
  return ranks;
}

// Returns the state of the last call. If the communicator was aborted, it raises the group's failure.
Result NcclGroup::state() {
  const std::lock_guard lock(mutex_);
  if (!comm_) {
    if (const auto failure = near_.failure()) failure->raise();
    throw DeviceError("NCCL's communicator was aborted");
  }
  Result state = Result::success;
  const Result query_result = nccl_->comm_get_async_error(comm_, &state);
  return query_result == Result::success ? state : query_result;
}

std::string NcclGroup::sentence_of(Result result) const {
  const char* const more = nccl_->get_last_error(comm_);
  return concat("NCCL says \"", nccl_->get_error_string(result), "\"", more && *more ? ": " : "", more ? more : "");
}

void NcclGroup::check_health() {
  const Result now = state();
  if (now == Result::success || now == Result::in_progress) return;
  if (!failing_) failing_ = Deadline::after(kDying);
  if (failing_->passed()) throw DeviceError(sentence_of(now));
}

void NcclGroup::abort() {
  const std::lock_guard lock(mutex_);
  if (comm_) nccl_->comm_abort(comm_);
  comm_ = nullptr;
}

void NcclGroup::abandon() {
  try {
    if (end_.reached()) return;
  } catch (const DeviceError&) {
  }
  abort();
}

}  // namespace pycoll

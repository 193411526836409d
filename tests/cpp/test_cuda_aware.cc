// A transport that takes device memory is found by a self-test, and then gets staging buffers on the device.
#include "core/log.h"
#include "jobs.h"
#include "late_device.h"
#include "transport/device_memory.h"

namespace {

using namespace pycoll;

// What becomes of rank 1's long messages in the trial.
enum class Fault { none, changes, drops, raises };

// Says that it takes a device's memory. Like many an MPI it fails on that of a pool.
class Claiming final : public queues::QueueTransport, public DeviceMemory {
 public:
  Claiming(std::shared_ptr<queues::Post> post, int rank, int ranks, Fault fault)
      : QueueTransport(std::move(post), rank, threads::members(0, ranks)), fault_(rank == 1 ? fault : Fault::none) {
    state = State::claimed;
  }
  bool takes(Device device) const override { return device.is_host() || state == State::taken; }
  Ticket post_send(int peer, ConstBytes bytes, Traffic traffic) override {
    note(bytes);
    if (traffic == kDeviceTraffic && state == State::claimed) tried = const_cast<std::byte*>(bytes.data());
    if (fault_ == Fault::none || state != State::claimed || bytes.size() < (1 << 20))
      return QueueTransport::post_send(peer, bytes, traffic);
    if (fault_ == Fault::drops) return 0;
    PYCOLL_CHECK_AS(TransportError, fault_ != Fault::raises, "invalid buffer pointer");
    std::vector<std::byte> changed(bytes.begin(), bytes.end());
    changed.back() ^= std::byte{1};
    return QueueTransport::post_send(peer, changed, traffic);
  }
  Ticket post_recv(int peer, Bytes bytes, Traffic traffic) override {
    note(bytes);
    return QueueTransport::post_recv(peer, bytes, traffic);
  }

  size_t longest = 0;  // message, in bytes
  size_t staged = 0;   // messages in pinned memory
  std::vector<const std::byte*> long_messages;
  std::byte* tried = nullptr;  // the memory of the self-test

 private:
  void note(ConstBytes bytes) {
    auto& device = static_cast<late::LateDevice&>(device_runtime());
    PYCOLL_CHECK_AS(TransportError, device.is_shareable(bytes.data()), "cuIpcGetMemHandle failed");
    longest = std::max(longest, bytes.size());
    if (bytes.size() > 4096) long_messages.push_back(bytes.data());
    staged += device.is_pinned(bytes.data());
  }

  const Fault fault_;
};

constexpr int kRanks = 3;
constexpr size_t kCount = 1'000'000;  // elements for each rank

// Two operations, the second of which may pass its messages on; returns the transports.
template <class Operation>
std::vector<std::shared_ptr<Claiming>> run_twice(Fault fault, Operation&& operation) {
  const auto post = std::make_shared<queues::Post>();
  std::vector<std::shared_ptr<Claiming>> all;
  for (int rank = 0; rank < kRanks; ++rank) all.push_back(std::make_shared<Claiming>(post, rank, kRanks, fault));
  threads::run(kRanks, [&](int rank) {
    Communicator comm(nullptr, all[size_t(rank)], {});
    DeviceStream stream(Device{0});
    for (int turn = 0; turn < 2; ++turn) {
      all[size_t(rank)]->longest = all[size_t(rank)]->staged = 0;
      all[size_t(rank)]->long_messages.clear();
      operation(comm, stream);
    }
  });
  return all;
}

std::vector<std::shared_ptr<Claiming>> run_job_twice(Fault fault, Kind kind, DType dtype = DType::f32) {
  const Algo algo = kind == Kind::alltoall ? Algo::pairwise : Algo::ring;
  const jobs::Job job{kind, algo, dtype, ReduceOp::sum, kind == Kind::alltoall ? kCount : kCount / 10, false, false};
  const jobs::Oracle oracle(kRanks, jobs::elements(kRanks, job), job.dtype, job.op);
  return run_twice(fault, [&](Communicator& comm, DeviceStream& stream) { jobs::run_job(comm, job, oracle, &stream); });
}

TEST("messages of a device's memory go to a transport that takes them") {
  late::LateDevice device(5);
  for (const auto& transport : run_job_twice(Fault::none, Kind::alltoall)) {
    CHECK(transport->state == DeviceMemory::State::taken);
    CHECK(transport->longest == kCount * sizeof(float));
  }
}

TEST("so do those of scratch memory") {
  late::LateDevice device(7);
  for (const DType dtype : {DType::f32, DType::f16})  // halves are widened there
    for (const auto& transport : run_job_twice(Fault::none, Kind::allreduce, dtype))
      CHECK(transport->state == DeviceMemory::State::taken && transport->staged == 0);
}

TEST("the transport never gets an array itself, which it could not give back after a failure") {
  late::LateDevice device(8);
  const std::byte* arrays[kRanks] = {};
  const auto sum = [&](Communicator& comm, DeviceStream& stream) {
    constexpr size_t kBytes = kCount * sizeof(int32_t);
    std::vector<int32_t> ordinary(kCount);
    Scratch pooled(&stream);
    std::byte* const memory = comm.rank() == 1 ? pooled.get(kBytes).data() : reinterpret_cast<std::byte*>(&ordinary[0]);
    arrays[comm.rank()] = memory;
    device.fill(memory, std::byte{1}, kBytes, stream.handle());
    Call call;
    call.kind = Kind::allreduce;
    call.algo = Algo::ring;
    call.device = stream.device();
    call.in = call.out = Buffer{memory, kCount, DType::i32, call.device};
    call.ordering = std::make_shared<Ordering>();
    call.ordering->streams = {stream.handle()};
    comm.run(call);
    stream.synchronize(Deadline::after(60), "allreduce");
    CHECK(size_t(std::count(memory, memory + kBytes, std::byte{kRanks})) == kBytes);
  };
  for (const auto& transport : run_twice(Fault::none, sum)) {
    CHECK(transport->staged == 0 && !transport->long_messages.empty());
    for (const std::byte* const message : transport->long_messages)
      CHECK(uintptr_t(message) - uintptr_t(arrays[transport->rank()]) >= kCount * sizeof(int32_t));
  }
}

TEST("all go through the host, with one warning, where the transport does not keep its word") {
  static std::atomic<int> warnings;
  set_log_hook([](const char* level, const std::string&) { warnings += level == std::string_view("warning"); });
  late::LateDevice device(6);
  for (const Fault fault : {Fault::changes, Fault::drops, Fault::raises}) {
    warnings = 0;
    for (const auto& transport : run_job_twice(fault, Kind::allreduce)) {
      CHECK(transport->state == DeviceMemory::State::refused && transport->staged > 0);
      // A failed self-test never frees its memory, since messages may still be in transit.
      device.release_shared(transport->tried);
    }
    CHECK(warnings == 1);
  }
  set_log_hook(nullptr);
}

TEST("and where the setting says so") {
  late::LateDevice device(9);
  setenv("PYCOLL_CUDA_DIRECT", "0", 1);
  const auto all = run_job_twice(Fault::none, Kind::allreduce);
  unsetenv("PYCOLL_CUDA_DIRECT");
  for (const auto& transport : all) CHECK(transport->state == DeviceMemory::State::refused);
}

}  // namespace

// Collectives, piece by piece: a rank's piece goes to its place, the sum of all, in rank order, to its array. Bits are
// those of pycoll's own.
#include <cuda_runtime_api.h>

#include <algorithm>
#include <cstring>
#include <functional>
#include <span>
#include <thread>
#include <vector>

#include "communicator.h"
#include "kernels/reduce.h"

using namespace nccl_stand_in;
using namespace pycoll;

namespace {

constexpr DType kTypes[] = {DType::i8,  DType::u8,  DType::i32, DType::u32, DType::i64,
                            DType::u64, DType::f16, DType::f32, DType::f64, DType::bf16};
constexpr ReduceOp kOps[] = {ReduceOp::sum, ReduceOp::prod, ReduceOp::max, ReduceOp::min, ReduceOp::avg};

using Stream = Nccl::Stream;
using Comm = std::shared_ptr<Communicator>;

struct Array {
  const void* in;  // null: this rank gives nothing
  void* out;       // null: it gets nothing
  size_t bytes;
};

// `combine` writes to the rank's gets what comes of all ranks' gives.
void move(const Comm& comm, const Array& array, const std::function<void(Communicator&, size_t bytes)>& combine,
          Stream to) {
  const auto stream = static_cast<cudaStream_t>(to);
  for (size_t at = 0; at < array.bytes; at += kPiece) {
    const size_t bytes = std::min(kPiece, array.bytes - at);
    if (array.in)
      cudaMemcpyAsync(comm->own().gives, static_cast<const char*>(array.in) + at, bytes, cudaMemcpyDefault, stream);
    auto* const meeting = new std::function<void()>([=, fault = trouble()] {
      while (fault == "hangs" && !comm->aborted) std::this_thread::sleep_for(std::chrono::milliseconds(1));
      if (!comm->meet()) return;
      combine(*comm, bytes);
      if (fault == "wrong") comm->own().gets[bytes - 1] ^= std::byte{1};
      comm->meet();  // the others have read this rank's
    });
    const auto run = [](void* data) {
      const std::unique_ptr<std::function<void()>> call(static_cast<std::function<void()>*>(data));
      (*call)();
    };
    cudaLaunchHostFunc(stream, run, meeting);
    if (array.out)
      cudaMemcpyAsync(static_cast<char*>(array.out) + at, comm->own().gets, bytes, cudaMemcpyDefault, stream);
  }
}

void reduce(const Comm& comm, const Array& array, Nccl::Type type, Nccl::Op op, Stream stream) {
  const DType dtype = kTypes[int(type)];
  const ReduceOp operation = kOps[int(op)];
  const auto combine = [=](Communicator& all, size_t bytes) {
    std::vector<const std::byte*> given;
    for (int rank = 0; rank < all.ranks; ++rank) given.push_back(all.places[rank].gives);
    kernels::reduce_all({all.own().gets, bytes / size_of(dtype), dtype}, given, operation,
                        operation == ReduceOp::avg ? all.ranks : 1);
  };
  move(comm, array, combine, stream);
}

void broadcast(const Comm& comm, const Array& array, int root, Stream stream) {
  const auto combine = [root](Communicator& all, size_t bytes) {
    std::memcpy(all.own().gets, all.places[root].gives, bytes);
  };
  move(comm, {comm->rank == root ? array.in : nullptr, array.out, array.bytes}, combine, stream);
}

size_t bytes_of(size_t count, Nccl::Type type) {
  return count * size_of(kTypes[int(type)]);
}

thread_local bool grouped = false;

// An operation, or one of several between ncclGroupStart and ncclGroupEnd.
template <class Body>
Result operate(Nccl::Comm handle, Body&& body) {
  const Comm comm = at(handle);
  if (trouble() == "refuses") return kSystemError;
  const Result result = grouped ? Result::success : begin(*comm);
  if (result != Result::success) return result;
  body(comm);
  if (trouble() == "late" && ++comm->operations > 1) comm->state = kRemoteError;
  if (grouped) return Result::success;
  return end(*comm);
}

}  // namespace

NCCL_API ncclGroupStart() {
  grouped = true;
  return Result::success;
}
NCCL_API ncclGroupEnd() {
  grouped = false;
  return Result::success;
}

NCCL_API ncclAllReduce(const void* in, void* out, size_t count, Nccl::Type type, Nccl::Op op, Nccl::Comm comm,
                       Stream stream) {
  return operate(comm, [&](const Comm& on) { reduce(on, {in, out, bytes_of(count, type)}, type, op, stream); });
}

NCCL_API ncclReduce(const void* in, void* out, size_t count, Nccl::Type type, Nccl::Op op, int root, Nccl::Comm comm,
                    Stream stream) {
  return operate(comm, [&](const Comm& on) {
    reduce(on, {in, on->rank == root ? out : nullptr, bytes_of(count, type)}, type, op, stream);
  });
}

NCCL_API ncclReduceScatter(const void* in, void* out, size_t count, Nccl::Type type, Nccl::Op op, Nccl::Comm comm,
                           Stream stream) {
  return operate(comm, [&](const Comm& on) {
    const size_t bytes = bytes_of(count, type);
    for (int rank = 0; rank < on->ranks; ++rank)
      reduce(on, {static_cast<const char*>(in) + size_t(rank) * bytes, on->rank == rank ? out : nullptr, bytes}, type,
             op, stream);
  });
}

NCCL_API ncclAllGather(const void* in, void* out, size_t count, Nccl::Type type, Nccl::Comm comm, Stream stream) {
  return operate(comm, [&](const Comm& on) {
    const size_t bytes = bytes_of(count, type);
    for (int rank = 0; rank < on->ranks; ++rank)
      broadcast(on, {in, static_cast<char*>(out) + size_t(rank) * bytes, bytes}, rank, stream);
  });
}

NCCL_API ncclBroadcast(const void* in, void* out, size_t count, Nccl::Type type, int root, Nccl::Comm comm,
                       Stream stream) {
  return operate(comm, [&](const Comm& on) { broadcast(on, {in, out, bytes_of(count, type)}, root, stream); });
}

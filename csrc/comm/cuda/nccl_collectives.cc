#include "comm/cuda/nccl_collectives.h"

#include <algorithm>
#include <optional>

#include "comm/mismatch.h"
#include "transport/net.h"

namespace pycoll {
namespace {

using Type = Nccl::Type;
using Op = Nccl::Op;
using Result = Nccl::Result;

std::optional<Type> type_of(DType dtype) {
  switch (dtype) {
    case DType::f16: return Type::f16;
    case DType::bf16: return Type::bf16;
    case DType::f32: return Type::f32;
    case DType::f64: return Type::f64;
    case DType::i8: return Type::i8;
    case DType::i32: return Type::i32;
    case DType::i64: return Type::i64;
    case DType::u8: return Type::u8;
    case DType::u32: return Type::u32;
    case DType::u64: return Type::u64;
    default: return {};
  }
}

std::optional<Op> op_of(ReduceOp op) {
  switch (op) {
    case ReduceOp::sum:
    case ReduceOp::premul_sum: return Op::sum;  // The arrays have already been scaled.
    case ReduceOp::avg: return Op::avg;
    case ReduceOp::min: return Op::min;
    case ReduceOp::max: return Op::max;
    case ReduceOp::prod: return Op::prod;
    default: return {};
  }
}

bool even(const Layout& layout) {
  return std::all_of(layout.begin(), layout.end(), [&](Range chunk) { return chunk.count == layout[0].count; });
}

// Makes one NCCL call per rank inside an NCCL group, so that they run as one operation.
template <class EachRank>
Result in_nccl_group(const Nccl& nccl, const Layout& layout, EachRank&& call) {
  Result failed = nccl.group_start();
  for (size_t rank = 0; rank < layout.size(); ++rank) {
    const Result result = call(int(rank), layout[rank]);
    if (failed == Result::success && result != Result::in_progress) failed = result;
  }
  const Result ended = nccl.group_end();
  return failed == Result::success ? ended : failed;
}

// Returns the largest stamp of all ranks, by dissemination. Before each round, `stamp` is the largest of the `distance`
// ranks up to this one.
LaunchOrder::Stamp largest_stamp(Net net, LaunchOrder::Stamp stamp) {
  for (int distance = 1; distance < net.size(); distance *= 2) {
    LaunchOrder::Stamp other;
    net.exchange((net.rank() + distance) % net.size(), std::as_bytes(std::span(&stamp, 1)),
                 (net.rank() + net.size() - distance) % net.size(), std::as_writable_bytes(std::span(&other, 1)));
    stamp = std::max(stamp, other);
  }
  return stamp;
}

}  // namespace

std::string why_not_nccl(const Call& call) {
  if (call.device.is_host()) return "which takes arrays on CUDA devices";
  if (!reduces(call.kind)) return "";
  const DType dtype = call.pieces_in.empty() ? call.in.dtype : call.pieces_in.front().dtype;
  if (!type_of(dtype)) return concat("which cannot reduce ", name_of(dtype));
  return op_of(call.op) ? "" : concat("which has no ", name_of(call.op));
}

void NcclCollectives::make_group(Deadline deadline, std::string_view kind) {
  preload_kernels(stream_.device());
  try {
    group_ = std::make_unique<NcclGroup>(host_, near_, stream_, deadline, kind);
  } catch (const InvalidArgument& refusal) {
    throw SharedRefusal(refusal.what());
  }
}

// Collectives that do not reduce move bytes, whatever the element type.
void NcclCollectives::run(const Call& call, Deadline deadline) {
  const std::string_view kind = name_of(call.kind);
  const auto largest = [&](LaunchOrder::Stamp own) { return largest_stamp(Net(host_, deadline), own); };
  if (!group_) {  // Creating a group may launch kernels too, so it takes its own turn.
    order_.in_turn(largest, deadline, [&] { make_group(deadline, kind); });
    largest({});  // A barrier: some rank may still be blocked in a CUDA call.
  }
  const ConstBuffer in = call.in;
  const Buffer out = call.out;
  const Type type = type_of(in.dtype).value_or(Type::u8);
  const Op op = op_of(call.op).value_or(Op::sum);
  const auto self = size_t(host_.rank());
  const auto stream = stream_.handle();
  const auto enqueue = [&](const Nccl& nccl, Nccl::Comm comm) {
    switch (call.kind) {
      case Kind::allreduce: return nccl.allreduce(in.data, out.data, in.count, type, op, comm, stream);
      case Kind::reduce: return nccl.reduce(in.data, out.data, in.count, type, op, call.root, comm, stream);
      case Kind::broadcast: return nccl.broadcast(out.data, out.data, out.bytes(), Type::u8, call.root, comm, stream);
      case Kind::reduce_scatter:
        if (even(call.layout)) return nccl.reduce_scatter(in.data, out.data, out.count, type, op, comm, stream);
        return in_nccl_group(nccl, call.layout, [&](int root, Range chunk) {
          return nccl.reduce(in[chunk].data, out.data, chunk.count, type, op, root, comm, stream);
        });
      default:
        if (even(call.layout)) return nccl.allgather(in.data, out.data, in.bytes(), Type::u8, comm, stream);
        return in_nccl_group(nccl, call.layout, [&](int root, Range chunk) {
          const Buffer to = out[chunk];
          return nccl.broadcast(size_t(root) == self ? in.data : to.data, to.data, to.bytes(), Type::u8, root, comm,
                                stream);
        });
    }
  };
  order_.in_turn(largest, deadline, [&] { group_->run(enqueue, deadline, kind); });
}

}  // namespace pycoll

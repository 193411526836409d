// Validates the arguments of a communicator's calls.
#include "comm/communicator.h"
#include "comm/cuda/nccl_collectives.h"

namespace pycoll {
namespace {

std::string why_refused(const Call& call, const std::string& transport, bool is_invariant) {
  if (!algo::find_algorithm(call.kind, call.algo)) return "which does not do that collective";
  if (is_invariant) return "which cannot sum this call in the order that PYCOLL_INVARIANT=1 wants";
  if (call.compression.codec) return "which cannot run this call with a codec, wanted pairwise, circulant or ring";
  if (call.algo == Algo::mpi) return "which wants host arrays below 1 GiB, in a plaintext job of a multithreaded MPI";
  return call.algo == Algo::nccl ? why_not_nccl(call) : concat("which cannot run this call over ", transport);
}

}  // namespace

// Each error names the operation, this rank, what was expected and what was passed.
void Communicator::check(const Call& call) const {
  const std::string_view kind = name_of(call.kind);
  const int self = world_rank(rank());
  PYCOLL_CHECK(!closed_, kind, ": rank ", self, "'s communicator is closed");
  PYCOLL_CHECK(call.timeout >= 0, kind, ": rank ", self, " got a timeout of ", call.timeout, " s, wanted more than 0");
  const bool has_peer = rooted(call.kind) || point_to_point(call.kind);
  const bool from_any = call.kind == Kind::recv && call.root == kAnySource;
  PYCOLL_CHECK(!has_peer || from_any || (call.root >= 0 && call.root < size()), kind, ": rank ", self, " named rank ",
               call.root, ", wanted 0 to ", size() - 1);
  PYCOLL_CHECK(!point_to_point(call.kind) || call.root != rank(), kind, ": rank ", self, " named itself as the peer");
  if (call.kind == Kind::sendrecv)
    PYCOLL_CHECK(call.source >= 0 && call.source < size() && call.source != rank(), kind, ": rank ", self,
                 " named source ", call.source, ", wanted another rank, 0 to ", size() - 1);
  const DType dtype = call.pieces_in.empty() ? call.in.dtype : call.pieces_in.front().dtype;
  PYCOLL_CHECK(!reduces(call.kind) || is_defined(call.op, dtype), kind, ": rank ", self, " asked for ",
               name_of(call.op), " of ", name_of(dtype), ", which is not defined");
  const bool is_invariant = is_invariant_sum(call, dtype, on_host_.planning());
  PYCOLL_CHECK(!is_invariant || !call.compression.codec, kind, ": rank ", self,
               " got a codec, whose results depend on the rest of the array, wanted none with PYCOLL_INVARIANT=1");
  PYCOLL_CHECK(!is_invariant || !call.is_captured() || size() <= 2, kind, ": rank ", self,
               " was called while a CUDA graph is captured, and PYCOLL_INVARIANT=1 needs the host for over two ranks");
  if (call.compression.codec) check_compression(call, dtype);
  if (call.algo != Algo::automatic &&
      !algo::accepts(selection_input_of(call, call.device.is_host() ? on_host_.planning() : devices_.planning())))
    throw InvalidArgument(concat(kind, ": rank ", self, " asked for algo \"", name_of(call.algo), "\", ",
                                 why_refused(call, world_->name(), is_invariant)));
  if (call.is_captured()) check_capture(call);
}

// Raises unless the call can be captured into a CUDA graph, which requires that the host takes no part in it.
void Communicator::check_capture(const Call& call) const {
  const auto refuse = [&](const std::string& why) {
    throw InvalidArgument(concat(name_of(call.kind), ": rank ", world_rank(rank()),
                                 " was called while a CUDA graph is captured, and ", why));
  };
  if (point_to_point(call.kind)) refuse("messages go by way of the host");
  if (on_host_.planning().medium != algo::Medium::shared) refuse(concat(world_->name(), " needs the host"));
  if (devices_.planning().medium != algo::Medium::shared)
    refuse(concat(size(), " ranks need the host, wanted at most ", DeviceMeeting::kMostRanks));
  if (call.compression.codec) refuse("a codec needs memory that a graph does not keep");
  if (call.op == ReduceOp::premul_sum) refuse("premul_sum needs memory that a graph does not keep");
  if (!call.pieces_in.empty()) refuse("several arrays need memory that a graph does not keep: wanted one");
  if (call.algo != Algo::automatic && call.algo != Algo::direct)
    refuse(concat("algo \"", name_of(call.algo), "\" needs the host, wanted \"direct\""));
  if (call.ordering->host_waits) refuse("an array without a stream is ready when the host has waited");
}

void Communicator::check_compression(const Call& call, DType dtype) const {
  const std::string_view kind = name_of(call.kind);
  const int self = world_rank(rank());
  PYCOLL_CHECK(call.kind == Kind::allreduce || call.kind == Kind::reduce_scatter || call.kind == Kind::allgather, kind,
               ": rank ", self, " got a codec, which only allreduce, reduce_scatter and allgather take");
  PYCOLL_CHECK(call.kind == Kind::allreduce || call.compression.codec->properties().encodes_alone, kind, ": rank ",
               self,
               " got SharedScale, whose scales are made by all ranks, wanted a codec that encodes an array by itself, "
               "such as \"int8\"");
  PYCOLL_CHECK(dtype == DType::f32 || is_half(dtype), kind, ": rank ", self, " got a codec and an array of ",
               name_of(dtype), ", wanted f32, f16 or bf16");
  PYCOLL_CHECK(call.op == ReduceOp::sum || call.op == ReduceOp::avg || call.op == ReduceOp::premul_sum, kind, ": rank ",
               self, " got a codec and op ", name_of(call.op), ", wanted sum, avg or premul_sum");
  const codec::Feedback* const feedback = call.compression.feedback;
  size_t count = call.in.count;
  for (const ConstBuffer& piece : call.pieces_in) count += piece.count;
  PYCOLL_CHECK(count < (uint64_t(1) << 32), kind, ": rank ", self, " got a codec and ", count,
               " elements, wanted fewer than 2^32");
  if (feedback && feedback->residual.data) {
    PYCOLL_CHECK(feedback->residual.count == count, kind, ": rank ", self, " got a residual of ",
                 feedback->residual.count, " elements for an array of ", count);
    PYCOLL_CHECK(feedback->residual.device.is_host() || feedback->residual.device == call.device, kind, ": rank ", self,
                 " got a residual in ", name_of(feedback->residual.device), " for an array in ", name_of(call.device));
  }
}

}  // namespace pycoll

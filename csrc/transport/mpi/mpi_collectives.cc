#include "transport/mpi/mpi_collectives.h"

#include "core/copy.h"
#include "transport/mpi/mpi_process.h"
#include "transport/mpi/mpi_wait.h"

namespace pycoll {
namespace {

constexpr int kSpins = 5;
constexpr size_t kScratchKept = 32 << 20;

// Returns the MPI datatype for a reduction. 16-bit floats have been widened already.
MPI_Datatype datatype_of(DType dtype) {
  switch (dtype) {
    case DType::f32: return MPI_FLOAT;
    case DType::f64: return MPI_DOUBLE;
    case DType::i8: return MPI_INT8_T;
    case DType::i16: return MPI_INT16_T;
    case DType::i32: return MPI_INT32_T;
    case DType::i64: return MPI_INT64_T;
    case DType::u16: return MPI_UINT16_T;
    case DType::u32: return MPI_UINT32_T;
    case DType::u64: return MPI_UINT64_T;
    case DType::c64: return MPI_C_FLOAT_COMPLEX;
    case DType::c128: return MPI_C_DOUBLE_COMPLEX;
    default: return MPI_UINT8_T;
  }
}

template <class Unsigned>
void add(void* in, void* sum, int* count, MPI_Datatype*) {
  for (int i = 0; i < *count; ++i) static_cast<Unsigned*>(sum)[i] += static_cast<const Unsigned*>(in)[i];
}

// Open MPI's vectorized sums of 8 and 16 bits saturate, while its scalar ones wrap around.
template <class Unsigned>
MPI_Op wrapping_sum() {
  static const MPI_Op op = [] {
    MPI_Op made;
    PYCOLL_MPI(MPI_Op_create(add<Unsigned>, 1, &made));
    return made;
  }();
  return op;
}

MPI_Op operator_of(ReduceOp op, DType dtype) {
  const bool is_bool = dtype == DType::boolean;
  switch (op) {
    case ReduceOp::min: return MPI_MIN;
    case ReduceOp::max: return MPI_MAX;
    case ReduceOp::prod: return is_bool ? MPI_BAND : MPI_PROD;
    case ReduceOp::band: return MPI_BAND;
    case ReduceOp::bor: return MPI_BOR;
    case ReduceOp::bxor: return MPI_BXOR;
    default:
      if (is_bool) return MPI_BOR;
      return size_of(dtype) == 1 ? wrapping_sum<uint8_t>() : size_of(dtype) == 2 ? wrapping_sum<uint16_t>() : MPI_SUM;
  }
}

void set_counts(const Layout& layout, size_t unit, std::vector<int>& counts, std::vector<int>& offsets) {
  counts.clear();
  offsets.clear();
  for (const Range& chunk : layout) {
    counts.push_back(int(chunk.count * unit));
    offsets.push_back(int(chunk.begin * unit));
  }
}

// Raises if a peer has failed. Peers that have closed have done their part, even if this rank has not seen it yet.
void check_peers(Peers& peers, const std::function<bool()>& ready = [] { return false; }) {
  for (int peer = 0; peer < peers.size(); ++peer)
    if (peer != peers.rank() && !peers.has_closed(peer)) return peers.check({kAnySource}, ready);
  peers.check_deaths(ready);
}

bool is_even(const std::vector<int>& counts) {
  return std::ranges::all_of(counts, [&](int count) { return count == counts.front(); });
}

}  // namespace

void MpiCollectives::run(const Collective& collective, Transport& transport, Deadline deadline) {
  if (comm_ == MPI_COMM_NULL)
    comm_ = create_group(link_.comm(), ranks_, link_.tags().group_tag(hash_), [&] {
      check_peers(transport.peers());
      poll_interrupt();
      if (deadline.passed()) transport.peers().expire({kAnySource});
    });
  const Kind kind = collective.kind;
  const bool is_root = transport.rank() == collective.root;
  const bool reads = is_root || (kind != Kind::broadcast && kind != Kind::scatter);
  const bool writes = kind == Kind::broadcast ? !is_root : is_root || (kind != Kind::reduce && kind != Kind::gather);
  const ConstBytes in = kind == Kind::broadcast ? collective.out.span() : collective.in.span();
  const Bytes out = writes ? collective.out.span() : Bytes();
  place_arrays(reads ? in : ConstBytes(), out);
  if (kind == Kind::broadcast && is_root) arguments_->out = const_cast<std::byte*>(arguments_->in);
  try {
    {
      const std::lock_guard lock(link_.mutex());
      check_mpi(start(collective), "algo \"mpi\"");
    }
    wait(transport, deadline);
  } catch (...) {
    // A collective can be neither cancelled nor freed, so its communicator and its memory stay for good.
    static_cast<void>(std::exchange(arguments_, std::make_unique<Arguments>()).release());
    comm_ = MPI_COMM_NULL;
    throw;
  }
  if (arguments_->out != out.data()) copy_into(out.data(), arguments_->out, out.size(), Stores::ordinary);
  for (auto& owner : arguments_->owners) owner.reset();
  for (Scratch* scratch : {&in_, &out_}) scratch->trim(kScratchKept);
}

// Neither array is the caller's by default: a late read would reach the peers, and a late write the caller.
void MpiCollectives::place_arrays(ConstBytes in, Bytes out) {
  Arguments& arguments = *arguments_;
  const auto owner_in_place = [&](ConstBytes range) {
    std::shared_ptr<void> owner = scratch_owner(range);
    return owner || !zero_copy_ ? owner : CallerArrays::owner_of(range);
  };
  const auto replace = [](Scratch& scratch, size_t bytes, std::shared_ptr<void>& owner) {
    const Bytes memory = scratch.get(std::max(bytes, kLeastOwnedBytes));
    owner = scratch_owner(memory);
    return memory.data();
  };
  auto& [in_owner, out_owner] = arguments.owners;
  out_owner = owner_in_place(out);
  arguments.out = out_owner ? out.data() : replace(out_, out.size(), out_owner);
  const bool overlaps = arguments.out < in.data() + in.size() && in.data() < arguments.out + out.size();
  in_owner = overlaps ? nullptr : owner_in_place(in);
  arguments.in = in.data();
  if (in_owner) return;
  std::byte* const copy = replace(in_, in.size(), in_owner);
  copy_into(copy, in.data(), in.size(), Stores::ordinary);
  arguments.in = copy;
}

// Libraries tune and offload the forms with even counts first.
int MpiCollectives::start(const Collective& collective) {
  auto& [in, out, owners, counts, offsets, request] = *arguments_;
  const DType dtype = collective.kind == Kind::scatter ? collective.out.dtype : collective.in.dtype;
  const size_t unit = reduces(collective.kind) ? 1 : size_of(dtype);
  set_counts(collective.layout, unit, counts[0], offsets[0]);
  set_counts(collective.received, unit, counts[1], offsets[1]);
  const int* const each = counts[0].data();
  const int* const at = offsets[0].data();
  const int count = int(collective.in.count * unit), root = collective.root;
  const MPI_Datatype type = datatype_of(dtype), bytes = MPI_BYTE;
  const MPI_Op op = operator_of(collective.op, dtype);
  const bool even = is_even(counts[0]);
  switch (collective.kind) {
    case Kind::allreduce: return MPI_Iallreduce(in, out, count, type, op, comm_, &request);
    case Kind::reduce: return MPI_Ireduce(in, out, count, type, op, root, comm_, &request);
    case Kind::reduce_scatter:
      return even ? MPI_Ireduce_scatter_block(in, out, *each, type, op, comm_, &request)
                  : MPI_Ireduce_scatter(in, out, each, type, op, comm_, &request);
    case Kind::broadcast: return MPI_Ibcast(out, int(collective.out.bytes()), bytes, root, comm_, &request);
    case Kind::allgather:
      return even ? MPI_Iallgather(in, count, bytes, out, count, bytes, comm_, &request)
                  : MPI_Iallgatherv(in, count, bytes, out, each, at, bytes, comm_, &request);
    case Kind::gather:
      return even ? MPI_Igather(in, count, bytes, out, count, bytes, root, comm_, &request)
                  : MPI_Igatherv(in, count, bytes, out, each, at, bytes, root, comm_, &request);
    case Kind::scatter:
      return even ? MPI_Iscatter(in, *each, bytes, out, *each, bytes, root, comm_, &request)
                  : MPI_Iscatterv(in, each, at, bytes, out, int(collective.out.bytes()), bytes, root, comm_, &request);
    default:
      return !collective.uneven ? MPI_Ialltoall(in, *each, bytes, out, *each, bytes, comm_, &request)
                                : MPI_Ialltoallv(in, each, at, bytes, out, counts[1].data(), offsets[1].data(), bytes,
                                                 comm_, &request);
  }
}

void MpiCollectives::wait(Transport& transport, Deadline deadline) {
  int done = 0, code = MPI_SUCCESS;
  const auto has_ended = [&] {
    const std::lock_guard lock(link_.mutex());
    if (!done && code == MPI_SUCCESS) code = MPI_Test(&arguments_->request, &done, MPI_STATUS_IGNORE);
    return done || code != MPI_SUCCESS;
  };
  // All ranks have come, and MPI moves a collective only while it is polled, so the wait never rests.
  wait_for_mpi(
      transport, has_ended, kAnySource, deadline, kSpins,
      [&] {
        check_peers(transport.peers(), has_ended);
        return true;
      },
      [] { return 0.0; });
  for (const Deadline moment = Deadline::after(kDying); code != MPI_SUCCESS && !moment.passed(); rest(1e-3))
    check_peers(transport.peers());
  check_mpi(code, "algo \"mpi\"");
}

void MpiCollectives::close(bool has_failed) {
  if (has_failed) comm_ = MPI_COMM_NULL;
  if (comm_ == MPI_COMM_NULL || birth_.in_fork() || mpi_state().is_finalized) return;
  const std::lock_guard lock(link_.mutex());
  MPI_Comm_free(&comm_);
}

}  // namespace pycoll

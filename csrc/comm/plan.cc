#include "comm/plan.h"

#include <algorithm>

#include "algo/handshake.h"
#include "comm/cuda/nccl_collectives.h"
#include "device/bounce.h"
#include "transport/shared_memory.h"

namespace pycoll {
namespace {

// In shared memory, the eager path is the fastest while a rank publishes and reads at most so many bytes.
constexpr size_t kEagerBytes = 64 << 10, kEagerReadBytes = 256 << 10;

// A rank with invalid arguments joins the collective only to tell the others.
constexpr algo::Algorithm kNoAlgorithm{"auto", Kind::none, [](const algo::Operands&) {}};

// Returns the FNV-1a hash of the counts. It is never 0, which stands for even counts.
uint64_t hash_of(const Layout& layout) {
  uint64_t hash = 1469598103934665603u;
  for (const Range& range : layout) hash = (hash ^ range.count) * 1099511628211u;
  return hash | 1;
}

// Returns the FNV-1a hash of the codec's parameters, `intra_node`, and the step if it was given.
uint64_t hash_of(const Compression& compression) {
  uint64_t hash = 1469598103934665603u;
  for (const char letter : compression.codec->describe()) hash = (hash ^ uint8_t(letter)) * 1099511628211u;
  hash = (hash ^ uint64_t(compression.intra_node)) * 1099511628211u;
  return (hash ^ (compression.step ? *compression.step + 1 : 0)) * 1099511628211u | 1;
}

bool fits_eager_path(const algo::SelectionInput& input, size_t bytes) {
  if (input.is_alltoallv) return false;
  if (input.medium == algo::Medium::messages) return true;  // There, only short calls may be direct at all.
  return input.on_device ? bytes <= DeviceBounce::kMostShown
                         : bytes <= kEagerBytes && bytes * size_t(input.ranks) <= kEagerReadBytes;
}

// Chooses again for the widened array, since a tuned table goes by bytes. Only the eager path replaces the first
// choice.
const algo::Algorithm* choose_after_widening(const Plan& plan, algo::SelectionInput input, const algo::Table& table) {
  if (input.medium != algo::Medium::shared || plan.algo() == Algo::nccl || !fits_eager_path(input, plan.bytes))
    return plan.algorithm;
  input.dtype = DType::f32, input.bytes *= 2, input.contribution *= 2;
  const algo::Algorithm& widened = algo::choose(input, table);
  return widened.algo == Algo::direct ? &widened : plan.algorithm;
}

Path path_of(const Plan& plan, const algo::SelectionInput& input) {
  if (plan.algo() == Algo::multilevel && algo::goes_through_leaders(input)) return Path::leaders;
  if (plan.algo() == Algo::direct && fits_eager_path(input, plan.bytes)) {
    const bool fits_line = input.medium == algo::Medium::shared && plan.bytes <= sizeof Arrival::payload;
    return fits_line ? Path::eager_inline : Path::eager;
  }
  const bool sums_on_its_way = plan.algo() == Algo::doubling && !plan.encoded && algo::uses_doubling_handshake(input);
  return sums_on_its_way && plan.bytes <= algo::kMaxHandshakeSum ? Path::in_handshake : Path::algorithm;
}

int largest_group(const std::vector<int>& group_of) {
  std::vector<int> ranks(size_t(std::ranges::max(group_of)) + 1);
  for (const int group : group_of) ++ranks[size_t(group)];
  return std::ranges::max(ranks);
}

}  // namespace

void Planning::set_nodes(const std::vector<int>& node_of) {
  nodes = std::ranges::max(node_of) + 1;
  even_nodes = algo::has_even_nodes(node_of);
  largest_node = largest_group(node_of);
}

void Planning::set_order(const SumOrder& wanted) {
  PYCOLL_CHECK(wanted.site_of.size() == size_t(size), "init: got ", wanted.site_of.size(), " sites for ", size,
               " ranks");
  order = wanted;
  sites = std::ranges::max(order.site_of) + 1;
  even_sites = algo::has_even_nodes(order.site_of);
  largest_site = largest_group(order.site_of);
}

bool is_invariant_sum(const Call& call, DType dtype, const Planning& planning) {
  return planning.order.is_invariant && reduces(call.kind) && is_floating(dtype) && call.op != ReduceOp::min &&
         call.op != ReduceOp::max;
}

algo::SelectionInput selection_input_of(const Call& call, const Planning& planning) {
  const bool is_alltoallv = call.kind == Kind::alltoall && call.uneven;
  const bool gathers = call.kind == Kind::allgather || call.kind == Kind::gather;
  DType dtype = call.in.dtype;
  size_t given = is_alltoallv ? 0 : contribution(call);
  if (call.in.count == 0 && !call.pieces_in.empty()) {  // A list of arrays is validated before it is packed.
    dtype = call.pieces_in.front().dtype;
    for (const ConstBuffer& piece : call.pieces_in) given += piece.bytes();
  }
  return {.kind = call.kind,
          .dtype = dtype,
          .bytes = gathers ? total_of(call.layout) * size_of(dtype) : given,
          .ranks = planning.size,
          .nodes = planning.nodes,
          .medium = planning.medium,
          .on_device = !call.device.is_host(),
          .round_trip = planning.round_trip,
          .even_nodes = planning.even_nodes,
          .asked = call.algo,
          .setting = planning.algo,
          .contribution = given,
          .is_alltoallv = is_alltoallv,
          .largest_chunk = is_alltoallv ? call.largest * size_of(dtype) : 0,
          .codec = call.compression.codec.get(),
          .intra_node = call.compression.intra_node,
          .captured = call.is_captured(),
          .suits_nccl = !call.device.is_host() && why_not_nccl(call).empty(),
          .has_mpi = planning.has_mpi,
          .is_invariant = is_invariant_sum(call, dtype, planning),
          .sites = planning.sites,
          .even_sites = planning.even_sites,
          .largest_site = planning.largest_site,
          .slow_hosts = planning.slow_hosts,
          .site_speedup = planning.order.site_speedup,
          .rounds_once = planning.order.rounds_once,
          .averages = call.op == ReduceOp::avg,
          .largest_node = planning.largest_node,
          .has_counts = call.uneven,
          .is_crowded = planning.order.is_crowded,
          .is_hidden = call.is_hidden && !call.pieces_in.empty(),
          .link = planning.order.link};
}

Signature signature_of(const Call& call) {
  Signature s{call.kind, call.in.dtype, call.op, call.algo,
              rooted(call.kind) || point_to_point(call.kind) ? call.root : 0};
  if (!reduces(call.kind)) s.op = ReduceOp::sum;
  s.on_device = !call.device.is_host();
  switch (call.kind) {
    case Kind::barrier: s.dtype = DType::u8; break;
    case Kind::allreduce:
      s.count = call.in.count;
      if (call.compression.codec) s.detail = hash_of(call.compression);
      break;
    case Kind::reduce: s.count = call.in.count; break;
    case Kind::send:
    case Kind::sendrecv:
      s.count = call.in.count;
      s.detail = call.tag;
      break;
    case Kind::broadcast:
    case Kind::recv:
      s.dtype = call.out.dtype;
      s.count = call.out.count;
      s.detail = call.tag;
      break;
    case Kind::alltoall:
      // Uneven counts differ from rank to rank by nature; they are compared in pairs, later.
      s.count = call.uneven ? 0 : total_of(call.layout);
      s.detail = call.uneven ? 1 : 0;
      break;
    default:
      s.count = total_of(call.layout);
      s.detail = call.uneven ? hash_of(call.layout) : 0;
      // Twice an odd number is never 0, and differs from any hash of counts alone.
      if (call.compression.codec) s.detail = 2 * (2 * s.detail + hash_of(call.compression));
      if (call.kind == Kind::scatter) s.dtype = call.out.dtype;
  }
  return s;
}

Plan plan_of(const Call& call, const Planning& planning) {
  Plan plan{call.kind,
            call.algo,
            call.op,
            call.in.dtype,
            call.out.dtype,
            call.uneven,
            call.is_captured(),
            call.root,
            call.in.count,
            call.out.count,
            call.device,
            call.layout,
            bool(call.compression.codec),
            !call.compression.codec && !call.is_hidden,
            signature_of(call)};
  const algo::SelectionInput input = selection_input_of(call, planning);
  plan.algorithm = call.kind == Kind::none ? &kNoAlgorithm : &algo::choose(input, planning.table);
  plan.by_tree = input.is_invariant && input.ranks > 2;
  const bool rounds_often = reduces(call.kind) && !plan.by_tree && !plan.algorithm->rounds_once(input);
  const bool stays_narrow = plan.algo() == Algo::multilevel && algo::sums_in_16_bits(input);
  plan.widen = is_half(call.in.dtype) && !stays_narrow && (plan.encoded || plan.premul() || rounds_often);
  plan.bytes = contribution(call) * (plan.widen ? 2 : 1);
  if (plan.widen) plan.algorithm = choose_after_widening(plan, input, planning.table);
  plan.path = path_of(plan, input);
  return plan;
}

}  // namespace pycoll

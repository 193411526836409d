#include "comm/plan.h"

#include "algo/compressed.h"
#include "algo/opening.h"
#include "comm/nccl_collectives.h"
#include "device/bounce.h"
#include "transport/shared_memory.h"

namespace pycoll {
namespace {

// Up to here every rank shows its whole input on arrival and reads its peers': one handshake, no algorithm.
constexpr size_t kEagerBytes = 64 << 10;       // a rank shows
constexpr size_t kEagerReadBytes = 256 << 10;  // a rank reads
// The same between devices, which read many inputs at once.
constexpr size_t kOneShotBytes = DeviceBounce::kMostShown;

// Over messages each rank sends its whole input to all others, so long as that is as quick as sending less more often:
// while a rank receives no more than a round trip is worth, or than this.
constexpr size_t kOneShotRead = 32 << 10;

// FNV-1a over the counts; never 0, which stands for even counts.
uint64_t hash_of(const Layout& layout) {
  uint64_t hash = 1469598103934665603u;
  for (const Range& range : layout) hash = (hash ^ range.count) * 1099511628211u;
  return hash | 1;
}

// The same of what a codec is, where it is used, and of the step if it was given.
uint64_t hash_of(const Compression& compression) {
  uint64_t hash = 1469598103934665603u;
  for (const char letter : compression.codec->describe()) hash = (hash ^ uint8_t(letter)) * 1099511628211u;
  hash = (hash ^ uint64_t(compression.intra_node)) * 1099511628211u;
  return (hash ^ (compression.step ? *compression.step + 1 : 0)) * 1099511628211u | 1;
}

// Whether a call of ranks that share no memory is done as it is opened: each shows all others its input.
bool is_one_shot(const Call& call, const Planning& planning) {
  if (planning.medium != algo::Medium::messages || planning.size > algo::kMostOpening || !call.device.is_host() ||
      call.algo != Algo::automatic || planning.algo != Algo::automatic || (call.kind == Kind::alltoall && call.uneven))
    return false;
  if (call.compression.codec)
    return call.kind == Kind::allreduce && (call.compression.intra_node || planning.nodes == planning.size) &&
           algo::suits_one_shot(*call.compression.codec, call.in.count, planning.size, planning.round_trip);
  return contribution(call) * size_t(planning.size - 1) <=
         std::max(kOneShotRead, algo::bytes_sent_in(planning.round_trip));
}

Algo select(const Call& call, const Planning& planning) {
  if (call.kind == Kind::none) return Algo::automatic;
  if (call.compression.codec && algo::are_many(planning.size) && call.algo != Algo::pairwise) return Algo::circulant;
  if (call.compression.codec) return is_one_shot(call, planning) ? Algo::direct : Algo::pairwise;
  if (call.algo != Algo::automatic) return call.algo;
  if (call.ordering && call.ordering->captured) return Algo::direct;
  if (is_one_shot(call, planning)) return Algo::direct;
  const auto fits = [&](Algo algo) {
    return algo::supports(algo, call.kind, planning.medium) && (algo != Algo::nccl || why_not_nccl(call).empty());
  };
  if (planning.algo != Algo::automatic && fits(planning.algo)) return planning.algo;
  size_t bytes = contribution(call);
  if (call.kind == Kind::allgather || call.kind == Kind::gather) bytes = total_of(call.layout) * size_of(call.in.dtype);
  if (call.kind == Kind::alltoall && call.uneven) bytes = 0;  // ranks differ in theirs, and must choose alike
  const algo::Question question{
      call.kind,          call.in.dtype, bytes, planning.size, planning.nodes, planning.medium, !call.device.is_host(),
      planning.round_trip};
  const Algo chosen = planning.table.choose(question);
  return fits(chosen) ? chosen : algo::Table().choose(question);  // as shipped
}

}  // namespace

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
      // Twice an odd number: never 0, and told from a hash of counts alone.
      if (call.compression.codec) s.detail = 2 * (2 * s.detail + hash_of(call.compression));
      if (call.kind == Kind::scatter) s.dtype = call.out.dtype;
  }
  return s;
}

Plan plan_of(const Call& call, const Planning& planning) {
  Plan plan;
  plan.kind = call.kind;
  plan.asked = call.algo;
  plan.op = call.op;
  plan.in_dtype = call.in.dtype;
  plan.out_dtype = call.out.dtype;
  plan.uneven = call.uneven;
  plan.captured = call.ordering && call.ordering->captured;
  plan.root = call.root;
  plan.in_count = call.in.count;
  plan.out_count = call.out.count;
  plan.device = call.device;
  plan.layout = call.layout;
  plan.signature = signature_of(call);
  plan.algo = select(call, planning);
  plan.encoded = bool(call.compression.codec);
  plan.premul = reduces(call.kind) && call.op == ReduceOp::premul_sum;
  plan.widen =
      is_half(call.in.dtype) &&
      (plan.encoded || plan.premul || (reduces(call.kind) && !algo::rounds_once(plan.algo, call.kind, planning.size)));
  plan.bytes = contribution(call);
  const bool is_short = call.device.is_host()
                            ? plan.bytes <= kEagerBytes && plan.bytes * size_t(planning.size) <= kEagerReadBytes
                            : plan.bytes <= kOneShotBytes;
  plan.eager = plan.algo == Algo::direct && !(call.kind == Kind::alltoall && call.uneven) &&
               (is_short || planning.medium == algo::Medium::messages);
  plan.in_arrival = plan.eager && call.device.is_host() && plan.bytes <= sizeof Arrival::payload;
  const bool is_short_sum = plan.algo == Algo::doubling && plan.bytes * (plan.widen ? 2 : 1) <= algo::kMostSummed;
  plan.in_opening = algo::are_many(planning.size) && planning.medium == algo::Medium::messages &&
                    call.device.is_host() && (is_short_sum || call.kind == Kind::barrier);
  return plan;
}

}  // namespace pycoll

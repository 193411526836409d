#include "comm/runner.h"

#include <algorithm>
#include <utility>

#include "comm/learned_link.h"

namespace pycoll {
namespace {

// Larger scratch buffers are released after the operation that needed them, unless long calls with a codec recur within
// so many calls. Mapping their memory anew would take longer than their codec does.
constexpr size_t kScratchKept = 16 << 20, kRecurringCalls = 1024;
// Timing the phases of a shorter call in shared memory would slow it down noticeably.
constexpr size_t kTimedBytes = 32 << 10;

// Returns an in-place list as one array if its arrays are adjacent, as in a gradient bucket. It then needs no packing.
std::optional<Buffer> as_one_array(const Call& call) {
  if (!call.compression.codec || !call.device.is_host() || call.pieces_out.empty()) return {};
  Buffer whole = call.pieces_out.front()[{0, 0}];
  for (size_t i = 0; i < call.pieces_in.size(); whole.count += call.pieces_in[i++].count)
    if (call.pieces_in[i].data != whole.at(whole.count) || call.pieces_out[i].data != whole.at(whole.count)) return {};
  return whole;
}

// Whether the codec's algorithm is the first to touch the arrays, and may overwrite one before it reads the next.
bool suits_array_list(const Call& call, const Plan& plan) {
  if (!plan.encoded || !call.device.is_host() || call.kind != Kind::allreduce || plan.premul()) return false;
  if (plan.path != Path::algorithm || plan.algorithm->two_levels) return false;
  if (!std::ranges::equal(call.pieces_in, call.pieces_out, {}, &ConstBuffer::data, &Buffer::data)) return false;
  std::vector<Buffer> sorted = call.pieces_out;
  std::erase_if(sorted, [](const Buffer& array) { return array.count == 0; });
  std::ranges::sort(sorted, {}, &Buffer::data);
  const auto overlap = [](const Buffer& first, const Buffer& next) { return first.at(first.count) > next.data; };
  return std::ranges::adjacent_find(sorted, overlap) == sorted.end();
}

Buffer room_for(const std::vector<ConstBuffer>& pieces, Scratch& scratch) {
  size_t count = 0;
  for (const ConstBuffer& piece : pieces) count += piece.count;
  return algo::borrow(scratch, count, pieces.front().dtype);
}

void pack(Buffer packed, const std::vector<ConstBuffer>& pieces) {
  size_t at = 0;
  for (const ConstBuffer& piece : pieces) {
    copy_into(packed[{at, piece.count}], piece);
    at += piece.count;
  }
}

void unpack(const std::vector<Buffer>& pieces, ConstBuffer packed) {
  size_t at = 0;
  for (const Buffer& piece : pieces) {
    copy_into(piece, packed[{at, piece.count}]);
    at += piece.count;
  }
}

}  // namespace

CollectiveRunner::CollectiveRunner(Routes routes, Planning planning, std::vector<int> node_of, DeviceStream* stream)
    : peers_(routes.node_or_world().of_host().peers()),
      dispatcher_(routes, std::move(planning), std::move(node_of), stream),
      zero_copy_(routes.node_or_world()),
      network_(routes.handshakes ? *routes.handshakes : routes.world.of_host(), dispatcher_),
      world_(routes.world),
      packed_(stream),
      wide_in_(stream),
      wide_out_(stream) {
  Transport& world = routes.world.of_host();
  if (&routes.world == routes.node && world.shared()) shared_memory_.emplace(world, dispatcher_, zero_copy_);
  // A refusal is an empty call, which fits an empty plan and so counts as repeated from the start.
  plans_[size_t(Kind::none)] = plan_of(Call{}, dispatcher_.planning());
}

void CollectiveRunner::set_order(const SumOrder& order) {
  dispatcher_.set_order(order);
  network_.find_leaders();
  forget_plans();
}

Plan CollectiveRunner::make_plan(const Call& call) const {
  return plan_by_rate(call, planning(), world_.speed().learned);
}

void CollectiveRunner::run(Call& call, bool repeats, Deadline deadline, bool completes) {
  Plan& plan = plans_[size_t(call.kind)];
  if (!call.is_resumed) start(call, plan, repeats);
  const bool is_list = !call.pieces_in.empty();
  const bool converts = is_list || plan.widen || plan.premul() || plan.encoded;
  if (!call.is_resumed && !is_list && call.trace) {
    const bool is_short = shared_memory_ && !converts && plan.is_eager() && plan.bytes < kTimedBytes;
    is_short ? call.trace->begin(plan.signature, ticks()) : begin_timed_event(call, plan, ticks());
  }
  converts ? convert_and_execute(call, plan, deadline) : execute(call, plan, deadline);
  if (converts || !plan.is_eager()) release_scratch(plan);
  if (completes) peers_.complete();
}

[[gnu::always_inline]] inline void CollectiveRunner::start(Call& call, Plan& plan, bool repeats) {
  if (!call.pieces_in.empty()) return start_list(call, plan);
  if (!repeats) plan = make_plan(call);
  call.by_tree = plan.by_tree;
  peers_.start(plan.signature);
}

// A list never repeats a plan. This is out of line, so that short calls do not pay for it.
[[gnu::noinline]] void CollectiveRunner::start_list(Call& call, Plan& plan) {
  const Ticks before_packing = ticks();
  const algo::CodecSpan packing(trace::Phase::encode, call.compression.codec.get());
  const std::optional<Buffer> whole = as_one_array(call);
  call.in = call.out = whole ? *whole : room_for(call.pieces_in, packed_);
  plan = make_plan(call);
  call.list = !whole && suits_array_list(call, plan) ? &list_.emplace(call.pieces_out, call.out) : nullptr;
  if (!whole && !call.list) pack(call.out, call.pieces_in);
  call.by_tree = plan.by_tree;
  peers_.start(plan.signature);
  if (call.trace) begin_timed_event(call, plan, before_packing);  // Its event includes the packing.
}

void CollectiveRunner::execute(const Call& call, const Plan& plan, Deadline deadline) {
  shared_memory_ ? shared_memory_->run(call, plan, deadline) : network_.run(call, plan, deadline);
}

void CollectiveRunner::convert_and_execute(const Call& call, const Plan& plan, Deadline deadline) {
  Call inner = call;
  if (plan.widens_first() || plan.premul()) {
    if (!call.is_resumed) convert(call, plan);
    inner.in = converted_in_, inner.out = converted_out_;
    if (plan.premul()) inner.op = ReduceOp::sum;
  }
  execute(inner, plan, deadline);
  const algo::CodecSpan span(trace::Phase::decode, call.compression.codec.get());
  if (plan.widens_first()) kernels::convert_into(call.out, inner.out);
  if (call.list)
    call.list->unpack();
  else if (call.kind != Kind::reduce || network_.rank() == call.root)
    unpack(call.pieces_out, call.in);
}

// Copies the input, widened to float32 or scaled by the factor of premul_sum.
void CollectiveRunner::convert(const Call& call, const Plan& plan) {
  const algo::CodecSpan span(trace::Phase::encode, call.compression.codec.get());
  const Buffer copy = algo::borrow(wide_in_, call.in.count, plan.widen ? DType::f32 : call.in.dtype);
  converted_in_ = copy;
  if (plan.widen && copy.count) kernels::widen_into(reinterpret_cast<float*>(copy.data), call.in);
  converted_out_ = plan.widen ? algo::borrow(wide_out_, call.out.count, DType::f32) : call.out;
  if (plan.premul()) kernels::scale_into(copy, plan.widen ? converted_in_ : call.in, call.factor);
}

void CollectiveRunner::begin_timed_event(const Call& call, const Plan& plan, Ticks started) const {
  Signature signature = plan.signature;
  if (call.kind == Kind::alltoall) signature.count = total_of(call.layout);  // Ranks may differ in this count.
  call.trace->begin(signature, started);
  call.trace->time_phases(plan.algo(), plan.encoded ? call.compression.codec->describe() : "");
}

void CollectiveRunner::release_scratch(const Plan& plan) {
  const size_t bytes = std::max(plan.in_count, plan.out_count) * sizeof(float);
  if (plan.encoded && plan.device.is_host() && bytes > kScratchKept / 2)
    recurs_ = std::exchange(recent_, kRecurringCalls) > 0;
  else if (recent_ > 0 && --recent_ == 0)
    recurs_ = false;
  if (!recurs_) trim(kScratchKept);
}

void CollectiveRunner::trim(size_t keep) {
  for (Scratch* scratch : {&packed_, &wide_in_, &wide_out_}) scratch->trim(keep);
  dispatcher_.trim(keep);
  network_.trim(keep);
}

void CollectiveRunner::detach_arrays(const Call& call) {
  if (shared_memory_ && peers_.in_collective() && tries_zero_copy(plans_[size_t(call.kind)])) zero_copy_.detach(call);
}

}  // namespace pycoll

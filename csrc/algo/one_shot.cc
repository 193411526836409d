// One-shot allreduce: every rank encodes its whole array and shows it to all others, who decode and add in rank order.
// Where the way is long that is half a round trip in place of two-shot's whole one, for more bytes if there are more
// than two ranks; and a number is encoded once, not twice.
//
// Cost of P ranks, S bytes encoded: (P-1) S sent by each, in one round. The result has what any rank selected: of a
// sparse codec up to P times as many entries as one payload.
#include <algorithm>
#include <cstring>

#include "algo/compressed.h"
#include "algo/local.h"
#include "algo/select.h"
#include "codec/entries.h"

namespace pycoll::algo {
namespace {

// Longer arrays have better use for two-shot, which works on one segment while others travel.
constexpr size_t kMostBytes = 16 << 20;

}  // namespace

bool suits_one_shot(const codec::Codec& codec, size_t count, int ranks, double round_trip) {
  if (round_trip < kLongWay || count == 0 || count * sizeof(float) > kMostBytes) return false;
  if (dynamic_cast<const codec::SharedScale*>(&codec) || dynamic_cast<const codec::RandomK*>(&codec)) return false;
  const size_t shown = codec.most_bytes(count) * size_t(ranks - 1), shared = 2 * shown / size_t(ranks);
  return shown <= shared + bytes_sent_in(round_trip);  // two-shot sends `shared`, and takes a round trip more
}

ConstBytes OneShot::encode(ConstBuffer in, int rank, const Compression& how) {
  how.feedback.report = {};
  clock_.lap();
  const size_t bytes = how.codec.most_bytes(in.count), aligned = (bytes + 63) / 64 * 64;
  const bool feedback = how.residual.data;
  const Bytes memory = memory_.get(aligned + (feedback ? in.bytes() : 0));
  payload_ = memory.first(bytes);
  lost_ = feedback ? Buffer{memory.data() + aligned, in.count, DType::f32} : Buffer{};
  if (feedback) copy_into(lost_, how.residual);
  const size_t written = how.payloads.encode(how.codec, in, lost_, {how.step, uint32_t(rank), 0}, payload_);
  std::memset(payload_.data() + written, 0, bytes - written);
  how.feedback.report.encode = clock_.lap(trace::Phase::encode);
  return payload_;
}

void OneShot::decode(const Inputs& payloads, Buffer out, const Compression& how) {
  codec::Report& report = how.feedback.report;
  report.wire = clock_.lap();
  fill_with_zeros(out);
  for (size_t rank = 0; rank < payloads.size(); ++rank)
    how.payloads.decode_add(how.codec, out, {payloads[rank], payload_.size()}, int(rank));
  complete(out, how.divisor);
  if (how.residual.data) copy_into(how.residual, lost_);
  codec::WireHeader own;
  std::memcpy(&own, payload_.data(), sizeof own);
  const bool sparse = codec::CodecId(own.codec) == codec::CodecId::topk;
  if (sparse && how.residual.data) codec::drop_non_finite(how.residual);
  report.wire_bytes = payload_.size() * (payloads.size() - 1);
  const std::span result(reinterpret_cast<const float*>(out.data), out.count);
  report.sent = sparse ? own.parameter : out.count;
  report.kept = sparse ? out.count - size_t(std::count(result.begin(), result.end(), 0.0f)) : out.count;
  report.decode = clock_.lap(trace::Phase::decode);
}

void one_shot_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& how, Scratch& scratch) {
  OneShot one_shot(scratch);
  const ConstBytes own = one_shot.encode(in, net.rank(), how);
  const Buffer all = borrow(how.sums, own.size() * size_t(net.size()), DType::u8);
  const Layout layout = layout_of(Partition{all.count, size_t(net.size())});
  copy_into(all[layout[size_t(net.rank())]], {own.data(), own.size(), DType::u8});
  pairwise_allgather(net, all, layout);
  Inputs payloads;
  for (const Range& range : layout) payloads.push_back(all.at(range.begin));
  one_shot.decode(payloads, out, how);
}

}  // namespace pycoll::algo

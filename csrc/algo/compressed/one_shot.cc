// One-shot allreduce: every rank encodes its whole array and sends it to all others, which decode and add in rank
// order. That takes half a round trip where two-shot takes a whole one, and encodes a number only once, but sends more
// bytes above two ranks.
// Cost of P ranks, S bytes encoded: (P-1) S sent by each, in one round, or in ceil(log2 P) if ranks are many. The
// result has every entry that any rank selected, so a sparse codec gives up to P times as many entries as one payload.
#include <algorithm>
#include <bit>
#include <cstring>

#include "algo/compressed/compressed.h"
#include "algo/local.h"
#include "algo/select.h"
#include "algo/window.h"
#include "codec/floats.h"

namespace pycoll::algo {
namespace {

// A segment stays in the second-level cache. Enough are in flight to fill a long link at two bits an element.
constexpr size_t kOneShotSegment = 64 << 10, kOneShotWindow = 128;
// This many segments fill a short link, and their float32 values still fit the last-level cache.
constexpr size_t kNearWindow = 16;
// Each message costs system calls and a wakeup, so those of a long array have several segments.
constexpr size_t kMostPerMessage = 4, kLeastMessages = 4;

void write_payload(ConstBuffer in, Buffer residual, int rank, const Compression& compression, Bytes payload) {
  const codec::Part part{{0, in.count}, payload};
  compression.payloads.encode(compression.codec, in, residual, moment_of(compression, uint32_t(rank)), {&part, 1});
}

size_t count_nonzero(std::span<const float> x) {
  constexpr size_t kRun = 64;  // A constant length lets the compiler vectorize the count.
  size_t count = 0, i = 0;
  for (; i + kRun <= x.size(); i += kRun) {
    uint32_t in_run = 0;
    for (size_t j = 0; j < kRun; ++j) in_run += x[i + j] != 0;
    count += in_run;
  }
  for (; i < x.size(); ++i) count += x[i] != 0;
  return count;
}

// Sums the payloads, each as long as this rank's `own`, and fills in the report.
void add_payloads(const Inputs& payloads, ConstBytes own, Buffer out, const Compression& compression) {
  std::vector<ConstBytes> all;
  for (const std::byte* const payload : payloads) all.emplace_back(payload, own.size());
  compression.payloads.sum(compression.codec, {out, compression.divisor}, all);
  codec::Report& report = compression.feedback.report;
  report.wire_bytes = own.size() * (payloads.size() - 1);
  report.sent = report.kept = out.count;
  const codec::Properties properties = compression.codec.properties();
  if (!properties.is_sparse) return;
  if (properties.selects_globally && out.device.is_host()) {
    codec::WireHeader header;
    std::memcpy(&header, own.data(), sizeof header);
    report.dense_payloads = codec::CodecId(header.codec) == codec::CodecId::identity;
    if (report.dense_payloads) return;
    report.sent = header.parameter;
  } else {
    report.sent = compression.codec.entries(out.count);
  }
  // The count on a device is an estimate, which avoids waiting for it.
  report.kept = out.device.is_host() ? count_nonzero({codec::floats(out), out.count})
                                     : std::min(out.count, report.sent * payloads.size());
}

// Copies payloads of `bytes` bytes each to the device of `scratch`.
Inputs uploaded(const Inputs& payloads, size_t bytes, Scratch& scratch) {
  const Buffer all = borrow(scratch, payloads.size() * bytes, DType::u8);
  Inputs copies;
  for (const std::byte* const payload : payloads) {
    const Buffer copy = all[{copies.size() * bytes, bytes}];
    await_stream(current_stream());
    copy_into(copy, ConstBuffer{payload, bytes});
    copies.push_back(copy.data);
  }
  return copies;
}

// Runs a one-shot allreduce between two ranks, in segments. They consist of whole blocks, so the result is that of one
// payload.
void pair_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& compression, Scratch& scratch) {
  codec::Report& report = compression.feedback.report;
  Stopwatch clock;
  const int peer = 1 - net.rank();
  // The encoder leaves this rank's own term in the result. 16-bit floats cannot hold it exactly, so it has a slot
  // instead. On a long link those would be too many, and the payload is decoded again.
  const bool has_own_slots = is_half(out.dtype) && net.round_trip() < kHighRoundTrip;
  const size_t segments = (in.count + kOneShotSegment - 1) / kOneShotSegment;
  const size_t per_message = std::bit_floor(std::clamp<size_t>(segments / kLeastMessages, 1, kMostPerMessage));
  const size_t batch =
      kernels::round_up(std::min(compression.payloads.batch_for(segments), kOneShotWindow / 2), per_message);
  const size_t slots =
      std::min(segments, has_own_slots ? std::max(kNearWindow / batch, size_t(2)) * batch : kOneShotWindow);
  const size_t most = compression.codec.most_bytes(std::min(in.count, kOneShotSegment));
  const size_t bytes_per_rank = kernels::round_up(slots * most, 64);
  const size_t own_count = has_own_slots ? std::min(in.count, slots * kOneShotSegment) : 0;
  const Bytes memory = scratch.get(2 * bytes_per_rank + own_count * sizeof(float));
  const Buffer own_slots{memory.data() + 2 * bytes_per_rank, own_count, DType::f32};
  const auto range = [&](size_t segment) { return segment_of({0, in.count}, segment, kOneShotSegment); };
  const auto payload = [&](size_t segment, int rank) {
    return memory.subspan(size_t(rank) * bytes_per_rank + segment % slots * most,
                          compression.codec.most_bytes(range(segment).count));
  };
  const auto message = [&](size_t first, int rank) {
    const Bytes last = payload(std::min(first + per_message, segments) - 1, rank);
    return Bytes(payload(first, rank).data(), last.data() + last.size());
  };
  const auto own = [&](Range elements) {
    if (has_own_slots) return own_slots[{elements.begin % own_count, elements.count}];
    return is_half(out.dtype) ? Buffer{} : segment_in(out, compression, elements);
  };
  Window window(net, (slots + per_message - 1) / per_message);
  const auto finished = [&] { return window.finished() * per_message; };  // This counts segments.
  const auto encode = [&](codec::Payloads& payloads, size_t segment) {
    const Range elements = range(segment);
    const codec::Part part{{0, elements.count}, payload(segment, net.rank())};
    payloads.encode(compression.codec, segment_in(in, compression, elements),
                    residual_in(compression.residual, elements),
                    moment_of(compression, uint32_t(net.rank()), elements.begin), {&part, 1}, 1, own(elements));
  };
  const auto add = [&](codec::Payloads& payloads, size_t segment) {
    const Buffer sum = own(range(segment)), result = segment_in(out, compression, range(segment));
    const ConstBytes both[] = {payload(segment, 0), payload(segment, 1)};
    if (!sum.data) return payloads.sum(compression.codec, {result, compression.divisor}, both);
    payloads.sum_pair(result, compression.divisor, sum, both[net.rank()],
                      {{0, sum.count}, payload(segment, peer), peer});
  };
  const auto add_oldest = [&] {
    const size_t first = finished(), count = std::min(batch, segments - first);
    while (finished() < first + count) window.finish();
    report.wire += clock.lap();
    compression.payloads.for_each(count, [&](codec::Payloads& payloads, size_t i) { add(payloads, first + i); });
    report.decode += clock.lap(trace::Phase::decode);
  };
  for (size_t first = 0; first < segments; first += batch) {
    const size_t end = std::min(first + batch, segments);
    if (end > finished() + slots) add_oldest();
    compression.payloads.for_each(end - first,
                                  [&](codec::Payloads& payloads, size_t i) { encode(payloads, first + i); });
    report.encode += clock.lap(trace::Phase::encode);
    for (size_t i = first; i < end; i += per_message)
      window.exchange(peer, message(i, net.rank()), peer, message(i, peer));
    report.wire += clock.lap();
  }
  while (finished() < segments) add_oldest();
  report.sent = report.kept = in.count;
}

}  // namespace

void coarse_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& compression, Scratch& scratch) {
  if (in.count == 0 || relays(compression) || !coarse_takes_one_shot(compression.codec, net.size()))
    return two_shot_allreduce(net, in, out, compression, scratch);
  (in.device.is_host() ? pair_allreduce : one_shot_allreduce)(net, in, out, compression, scratch);
}

ConstBytes OneShot::encode(ConstBuffer in, int rank, const Compression& compression) {
  compression.feedback.report = {};
  clock_.lap();
  const size_t bytes = compression.payloads.bytes(compression.codec, in.count), aligned = (bytes + 63) / 64 * 64;
  const bool feedback = compression.residual.data;
  const Bytes memory = memory_.get(aligned + (feedback ? in.bytes() : 0));
  payload_ = memory.first(bytes);
  lost_ = feedback ? Buffer{memory.data() + aligned, in.count, DType::f32, in.device} : Buffer{};
  if (feedback) copy_into(lost_, compression.residual);
  write_payload(in, lost_, rank, compression, payload_);
  if (!in.device.is_host()) {
    on_host_.resize(bytes);
    await_stream(current_stream());  // A copy to pageable memory would wait for the stream without a deadline.
    copy_into(Buffer{on_host_.data(), bytes}, ConstBuffer{payload_.data(), bytes, DType::u8, in.device});
    await_stream(current_stream());
  }
  compression.feedback.report.encode = clock_.lap(trace::Phase::encode);
  return in.device.is_host() ? payload_ : Bytes(on_host_);
}

void OneShot::decode(const Inputs& payloads, Buffer out, const Compression& compression) {
  compression.feedback.report.wire = clock_.lap();
  if (compression.residual.data) kernels::convert_sparing_zeros(compression.residual, lost_);
  add_payloads(out.device.is_host() ? payloads : uploaded(payloads, payload_.size(), compression.sums), payload_, out,
               compression);
  compression.feedback.report.decode = clock_.lap(trace::Phase::decode);
}

// The calls are known to match by now, so the residual is changed in place.
void one_shot_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& compression, Scratch& scratch) {
  codec::Report& report = compression.feedback.report = {};
  if (in.count == 0) return;
  Stopwatch clock;
  const Buffer all =
      borrow(compression.sums, compression.payloads.bytes(compression.codec, in.count) * size_t(net.size()), DType::u8);
  const Layout layout = layout_of(Partition{all.count, size_t(net.size())});
  const Bytes own = all[layout[size_t(net.rank())]].span();
  write_payload(in, compression.residual, net.rank(), compression, own);
  report.encode = clock.lap(trace::Phase::encode);
  if (!compression.owners.empty() && compression.algo != Algo::ring &&
      forwarding_pays(compression.codec.most_bytes(in.count), compression.link))
    multilevel_among(Kind::allgather, net, compression.owners, all, layout, scratch);
  else
    allgather_payloads(net, all, layout, compression, scratch);
  report.wire = clock.lap();
  Inputs payloads;
  for (const Range& range : layout) payloads.push_back(all.at(range.begin));
  add_payloads(payloads, own, out, compression);
  report.decode = clock.lap(trace::Phase::decode);
}

}  // namespace pycoll::algo

// A quantizer's allreduce is 4 kernels: encode, sum, encode, decode. Each exchange that exceeds the inboxes adds one.
// Quantizers and tiles send the bytes of algo/compressed/two_shot.cc and algo/compressed/tiles.cc. A top-k allreduce
// sends (P-1)(k + k/P) entries of 8 bytes: every rank gets every selection, because the host cannot know how they
// divide among the owners.
#include "comm/cuda/peer_compressed.h"

#include "algo/local.h"
#include "algo/select.h"
#include "algo/shared_memory/pipelined.h"
#include "codec/chunk_codecs.h"
#include "codec/floats.h"
#include "comm/cuda/peer_exchange.h"

namespace pycoll {
namespace {

class PeerCollective {
 public:
  PeerCollective(const algo::Operands& operands, const algo::Compression& how, DeviceBounce& node,
                 kernels::ChunkCodec& kernels)
      : on_(operands), how_(how), node_(node), kernels_(kernels) {}

  void reduce_scatter(Buffer sums, const Layout& layout, PeerExchange::Own own = PeerExchange::Own::left_out) {
    const Range mine = layout[rank_];
    const Chunks payloads = exchange(on_.scratch).scatter(chunks_of(layout), own, encoder(whole_input()));
    report_.encode += clock_.lap(trace::Phase::encode);
    kernels::ChunkCodec::Sum sum{sums, how_.divisor};
    if (own == PeerExchange::Own::left_out)
      sum.own = on_.in[mine], sum.residual = codec::floats(residual_to_add(how_, mine));
    if (mine.count) kernels_.sum(sum, payloads);
    report_.decode += clock_.lap(trace::Phase::decode);
    report_.sent = carried(layout) - carried({mine}), report_.kept = mine.count;
  }

  void allgather() {
    gather_chunks(on_.in, how_.residual, on_.layout);
    report_.sent = carried({on_.layout[rank_]});
  }

  void two_shot_allreduce() {
    const Layout layout = layout_of(Partition{on_.in.count, ranks_});
    const Buffer sums = algo::borrow(how_.sums, layout[rank_].count, DType::f32);
    reduce_scatter(sums, layout);
    gather_chunks(sums, residual_of(layout[rank_]), layout);
  }

  void one_shot_allreduce() {
    const size_t count = on_.in.count, entries = how_.codec.entries(count);
    const Chunks payloads = exchange(on_.scratch).gather(whole_arrays(entries), encoder(whole_input()));
    report_.encode += clock_.lap(trace::Phase::encode);
    kernels_.sum({on_.out, how_.divisor}, payloads);
    report_.decode += clock_.lap(trace::Phase::decode);
    report_.sent = entries, report_.kept = std::min(count, entries * ranks_);
  }

  void tiles_allreduce() {
    if (algo::tiles_take_one_shot(how_.codec, int(ranks_))) return one_shot_allreduce();
    const size_t count = on_.in.count;
    const Layout layout = algo::layout_of_tiles(count, how_.codec.properties().tile, ranks_);
    reduce_scatter(on_.out[layout[rank_]], layout, PeerExchange::Own::encoded);
    algo::pipelined::allgather(on_.net, on_.out[layout[rank_]], on_.out, layout);
    report_.sent = how_.codec.entries(count), report_.kept = count;
  }

  void top_k_allreduce(kernels::TopkChunkCodec& top_k) {
    const size_t count = on_.in.count, k = how_.codec.entries(count);
    const size_t share = k == count ? count : (k + ranks_ - 1) / ranks_;
    float* const residual = codec::floats(how_.residual);
    std::byte* const threshold = how_.entries.threshold_of(static_cast<const codec::TopK&>(how_.codec), how_.feedback);
    const Chunks selections =
        exchange(on_.scratch).gather(whole_arrays(k), [&](const Chunks& to, const DeviceMeeting&) {
          top_k.select(on_.in, residual, threshold, to.of[0]);
        });
    const Chunks sums = exchange(how_.sums).gather(whole_arrays(share), [&](const Chunks& to, const DeviceMeeting&) {
      top_k.reduce({on_.out, residual, int(rank_), how_.divisor}, selections, to.of[0]);
    });
    decode(sums);
    report_.sent = k, report_.kept = std::min(count, share * ranks_);
  }

 private:
  using Chunks = kernels::Chunks;
  using Encoding = kernels::ChunkCodec::Encoding;

  PeerExchange exchange(Scratch& scratch) const { return {node_, kernels_, scratch, on_.net.deadline()}; }
  Buffer residual_of(Range range) const { return how_.residual.data ? how_.residual[range] : Buffer{}; }
  Encoding whole_input() const {
    return {on_.in, codec::floats(how_.residual), how_.step, 0, uint32_t(rank_), how_.feedback.rule};
  }
  PeerExchange::Write encoder(Encoding what) const {
    return [this, what](const Chunks& to, const DeviceMeeting& barrier) mutable {
      what.barrier = barrier;
      kernels_.encode(what, to);
    };
  }

  Chunks chunks_of(const Layout& layout) const {
    Chunks chunks;
    for (const Range& range : layout)
      chunks.push_back({nullptr, range.begin, uint32_t(range.count), uint32_t(how_.codec.entries(range.count))});
    return chunks;
  }
  Chunks whole_arrays(size_t entries) const {
    Chunks chunks;
    while (chunks.size < ranks_) chunks.push_back({nullptr, 0, uint32_t(on_.in.count), uint32_t(entries)});
    return chunks;
  }
  // Only the device knows how many entries top-k has found, so the report has upper bounds.
  size_t carried(const Layout& layout) const {
    size_t sum = 0;
    for (const Range& range : layout)
      sum += how_.codec.properties().selects_globally ? how_.codec.entries(range.count) : range.count;
    return sum;
  }

  // The random stream and the weight of the residual are those of TwoShot::encode_own().
  void gather_chunks(ConstBuffer own, Buffer residual, const Layout& layout) {
    Encoding what{own, codec::floats(residual), how_.step, layout[rank_].begin, ~0u, how_.feedback.rule};
    what.weight = float(how_.divisor), what.rule.share = 1 / what.weight;
    decode(exchange(on_.scratch).gather(chunks_of(layout), encoder(what)));
    if (!kernels_.is_fused() && residual.count && how_.divisor != 1)
      kernels::scale_into(residual, residual, how_.divisor);
    report_.kept = carried(layout);
  }
  void decode(const Chunks& payloads) {
    report_.encode += clock_.lap(trace::Phase::encode);
    kernels_.decode(on_.out, payloads);
    report_.decode += clock_.lap(trace::Phase::decode);
  }

  const algo::Operands& on_;
  const algo::Compression& how_;
  DeviceBounce& node_;
  kernels::ChunkCodec& kernels_;
  const size_t rank_ = size_t(on_.net.rank()), ranks_ = size_t(on_.net.size());
  codec::Report& report_ = how_.feedback.report;
  algo::Stopwatch clock_;
};

// Whether a dense allreduce sums the codec's numbers without decoding them.
bool is_summed_densely(Kind kind, const codec::Codec& codec) {
  return kind == Kind::allreduce && codec.properties().summed_width;
}

}  // namespace

PeerPath peer_path(const Call& call, int ranks) {
  // Many ranks encode partial sums again on their way, which gives other bits.
  static_assert(kernels::Chunks::kMost == algo::kFewRanks);
  if (algo::are_many(ranks)) return PeerPath::none;
  // A named algorithm sends messages, as it does without a codec.
  if (is_summed_densely(call.kind, *call.compression.codec))
    return call.algo == Algo::automatic ? PeerPath::widened : PeerPath::none;
  if (const Algo route = algo::on_one_level(call.kind, call.algo); route != Algo::automatic && route != Algo::pairwise)
    return PeerPath::none;
  Scratch unused;
  const auto kernels = codec::chunk_codecs().find(*call.compression.codec, unused);
  return !kernels ? PeerPath::none : kernels->is_fused() ? PeerPath::fused : PeerPath::widened;
}

void run_on_peers(Kind kind, const algo::Operands& on, const algo::Compression& how, DeviceBounce& node,
                  Scratch& workspace) {
  how.feedback.report = {};
  if (is_summed_densely(kind, how.codec)) {
    algo::Compression direct = how;
    direct.asked = Algo::direct;
    return algo::compressed_allreduce(on.net, on.in, on.out, direct, on.scratch);
  }
  if (on.in.count == 0 && on.out.count == 0) return;
  if (kind == Kind::allreduce && how.codec.properties().allreduce == codec::Allreduce::top_k) {
    const auto kernels = codec::chunk_codecs().top_k(static_cast<const codec::TopK&>(how.codec), workspace);
    return PeerCollective(on, how, node, *kernels).top_k_allreduce(*kernels);
  }
  const auto kernels = codec::chunk_codecs().find(how.codec, workspace);
  PeerCollective collective(on, how, node, *kernels);
  if (kind == Kind::reduce_scatter) return collective.reduce_scatter(on.out, on.layout);
  if (kind == Kind::allgather) return collective.allgather();
  if (algo::coarse_takes_one_shot(how.codec, on.net.size())) return collective.one_shot_allreduce();
  how.codec.properties().tile ? collective.tiles_allreduce() : collective.two_shot_allreduce();
}

}  // namespace pycoll

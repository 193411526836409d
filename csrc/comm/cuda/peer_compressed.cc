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
  PeerCollective(const algo::Operands& operands, const algo::Compression& compression, DeviceBounce& node,
                 kernels::ChunkCodec& kernels)
      : operands_(operands), compression_(compression), node_(node), kernels_(kernels) {}

  void reduce_scatter(Buffer sums, const Layout& layout, PeerExchange::Own own = PeerExchange::Own::left_out) {
    const Range mine = layout[rank_];
    const Chunks payloads = exchange(operands_.scratch).scatter(chunks_of(layout), own, encoder(whole_input()));
    report_.encode += clock_.lap(trace::Phase::encode);
    kernels::ChunkCodec::Sum sum{sums, compression_.divisor};
    if (own == PeerExchange::Own::left_out)
      sum.own = operands_.in[mine], sum.residual = codec::floats(residual_to_add(compression_, mine));
    if (mine.count) kernels_.sum(sum, payloads);
    report_.decode += clock_.lap(trace::Phase::decode);
    report_.sent = carried(layout) - carried({mine}), report_.kept = mine.count;
  }

  void allgather() {
    gather_chunks(operands_.in, compression_.residual, operands_.layout);
    report_.sent = carried({operands_.layout[rank_]});
  }

  void two_shot_allreduce() {
    const Layout layout = layout_of(Partition{operands_.in.count, ranks_});
    const Buffer sums = algo::borrow(compression_.sums, layout[rank_].count, DType::f32);
    reduce_scatter(sums, layout);
    gather_chunks(sums, residual_of(layout[rank_]), layout);
  }

  void one_shot_allreduce() {
    const size_t count = operands_.in.count, entries = compression_.codec.entries(count);
    const Chunks payloads = exchange(operands_.scratch).gather(whole_arrays(entries), encoder(whole_input()));
    report_.encode += clock_.lap(trace::Phase::encode);
    kernels_.sum({operands_.out, compression_.divisor}, payloads);
    report_.decode += clock_.lap(trace::Phase::decode);
    report_.sent = entries, report_.kept = std::min(count, entries * ranks_);
  }

  void tiles_allreduce() {
    if (algo::tiles_take_one_shot(compression_.codec, int(ranks_))) return one_shot_allreduce();
    const size_t count = operands_.in.count;
    const Layout layout = algo::layout_of_tiles(count, compression_.codec.properties().tile, ranks_);
    reduce_scatter(operands_.out[layout[rank_]], layout, PeerExchange::Own::encoded);
    algo::pipelined::allgather(operands_.net, operands_.out[layout[rank_]], operands_.out, layout);
    report_.sent = compression_.codec.entries(count), report_.kept = count;
  }

  void top_k_allreduce(kernels::TopkChunkCodec& top_k) {
    const size_t count = operands_.in.count, k = compression_.codec.entries(count);
    const size_t share = k == count ? count : (k + ranks_ - 1) / ranks_;
    float* const residual = codec::floats(compression_.residual);
    std::byte* const threshold =
        compression_.entries.threshold_of(static_cast<const codec::TopK&>(compression_.codec), compression_.feedback);
    const Chunks selections =
        exchange(operands_.scratch).gather(whole_arrays(k), [&](const Chunks& to, const DeviceMeeting&) {
          top_k.select(operands_.in, residual, threshold, to.of[0]);
        });
    const Chunks sums =
        exchange(compression_.sums).gather(whole_arrays(share), [&](const Chunks& to, const DeviceMeeting&) {
          top_k.reduce({operands_.out, residual, int(rank_), compression_.divisor}, selections, to.of[0]);
        });
    decode(sums);
    report_.sent = k, report_.kept = std::min(count, share * ranks_);
  }

 private:
  using Chunks = kernels::Chunks;
  using Encoding = kernels::ChunkCodec::Encoding;

  PeerExchange exchange(Scratch& scratch) const { return {node_, kernels_, scratch, operands_.net.deadline()}; }
  Buffer residual_of(Range range) const { return compression_.residual.data ? compression_.residual[range] : Buffer{}; }
  Encoding whole_input() const {
    return {operands_.in,      codec::floats(compression_.residual),
            compression_.step, 0,
            uint32_t(rank_),   compression_.feedback.rule};
  }
  PeerExchange::Write encoder(Encoding encoding) const {
    return [this, encoding](const Chunks& to, const DeviceMeeting& barrier) mutable {
      encoding.barrier = barrier;
      kernels_.encode(encoding, to);
    };
  }

  Chunks chunks_of(const Layout& layout) const {
    Chunks chunks;
    for (const Range& range : layout)
      chunks.push_back(
          {nullptr, range.begin, uint32_t(range.count), uint32_t(compression_.codec.entries(range.count))});
    return chunks;
  }
  Chunks whole_arrays(size_t entries) const {
    Chunks chunks;
    while (chunks.size < ranks_) chunks.push_back({nullptr, 0, uint32_t(operands_.in.count), uint32_t(entries)});
    return chunks;
  }
  // Only the device knows how many entries top-k has found, so the report has upper bounds.
  size_t carried(const Layout& layout) const {
    size_t sum = 0;
    for (const Range& range : layout)
      sum += compression_.codec.properties().selects_globally ? compression_.codec.entries(range.count) : range.count;
    return sum;
  }

  // The random stream and the weight of the residual are those of TwoShot::encode_result().
  void gather_chunks(ConstBuffer own, Buffer residual, const Layout& layout) {
    Encoding encoding{own, codec::floats(residual),   compression_.step, layout[rank_].begin,
                      ~0u, compression_.feedback.rule};
    encoding.weight = float(compression_.divisor), encoding.rule.share = 1 / encoding.weight;
    decode(exchange(operands_.scratch).gather(chunks_of(layout), encoder(encoding)));
    if (!kernels_.is_fused() && residual.count && compression_.divisor != 1)
      kernels::scale_into(residual, residual, compression_.divisor);
    report_.kept = carried(layout);
  }
  void decode(const Chunks& payloads) {
    report_.encode += clock_.lap(trace::Phase::encode);
    kernels_.decode(operands_.out, payloads);
    report_.decode += clock_.lap(trace::Phase::decode);
  }

  const algo::Operands& operands_;
  const algo::Compression& compression_;
  DeviceBounce& node_;
  kernels::ChunkCodec& kernels_;
  const size_t rank_ = size_t(operands_.net.rank()), ranks_ = size_t(operands_.net.size());
  codec::Report& report_ = compression_.feedback.report;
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

void run_on_peers(Kind kind, const algo::Operands& on, const algo::Compression& compression, DeviceBounce& node,
                  Scratch& workspace) {
  compression.feedback.report = {};
  if (is_summed_densely(kind, compression.codec)) {
    algo::Compression direct = compression;
    direct.asked = Algo::direct;
    return algo::compressed_allreduce(on.net, on.in, on.out, direct, on.scratch);
  }
  if (on.in.count == 0 && on.out.count == 0) return;
  if (kind == Kind::allreduce && compression.codec.properties().allreduce == codec::Allreduce::top_k) {
    const auto kernels = codec::chunk_codecs().top_k(static_cast<const codec::TopK&>(compression.codec), workspace);
    return PeerCollective(on, compression, node, *kernels).top_k_allreduce(*kernels);
  }
  const auto kernels = codec::chunk_codecs().find(compression.codec, workspace);
  PeerCollective collective(on, compression, node, *kernels);
  if (kind == Kind::reduce_scatter) return collective.reduce_scatter(on.out, on.layout);
  if (kind == Kind::allgather) return collective.allgather();
  if (algo::coarse_takes_one_shot(compression.codec, on.net.size())) return collective.one_shot_allreduce();
  compression.codec.properties().tile ? collective.tiles_allreduce() : collective.two_shot_allreduce();
}

}  // namespace pycoll

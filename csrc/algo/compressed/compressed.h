// Collectives whose chunks travel encoded. They sum or average, and all ranks end with the same bits. Host arrays may
// be 16-bit floats, whose result is that of float32, rounded once.
// Every rank passes an equal codec and step. With error feedback, a rank keeps the encoding error of its own input in
// its residual, and a chunk's owner also keeps that of the sum, scaled to one rank's contribution. Summed over all
// ranks, result * divisor + residuals = old residuals + inputs, up to rounding.
// With a bound on the residual (kernels/feedback_rule.h), that equation lacks whatever the bound clears, and only
// encoders read the residual. So an owner's residual is compared with the sum of its chunk, and the residual of
// elements that this rank does not encode is unchanged.
#pragma once
#include "algo/collectives.h"
#include "algo/compressed/array_list.h"
#include "algo/compressed/stopwatch.h"
#include "algo/local.h"
#include "algo/lone_hosts.h"
#include "codec/codec.h"
#include "codec/device_entries.h"
#include "codec/feedback.h"
#include "codec/payloads.h"
#include "codec/randomk.h"
#include "codec/shared_scale.h"
#include "codec/topk.h"
#include "core/signature.h"
#include "kernels/zeros.h"

namespace pycoll::algo {

struct Operands;

struct Compression {
  const codec::Codec& codec;
  codec::Feedback& feedback;  // Algorithms use its top-k state and its report.
  Buffer residual;            // f32, on the arrays' device. Without data there is no error feedback.
  codec::Payloads& payloads;
  codec::DeviceEntries& entries;
  uint64_t step;  // selects the random numbers
  Algo algo;      // the payloads' route: for_payloads(), or direct between the GPUs of a node
  Algo asked;     // the call's algo=, for further dense steps; automatic chooses by size
  int divisor;    // 1, or the number of ranks for an average
  Scratch& sums;  // Memory for the sums. Nested dense allreduces use another Scratch.
  Scratch& wide;  // Memory for 16-bit floats that are widened to f32.
  // The arrays of a one-level allreduce that are not packed yet. They stand for both `in` and `out`.
  ArrayList* list = nullptr;
  // This exchange's share of the link, by which it chooses between one shot and two.
  LinkSpeed link = {};
  bool is_hidden = false;  // Later calls hide this one's latency, so only its bytes count.
  Owners owners = {};      // the ranks that own an allreduce's chunks, among those that exchange payloads
};

// Returns a segment's elements if the arrays are a list, and a buffer without data otherwise.
inline Buffer place_in_list(const Compression& compression, Range segment) {
  return compression.list ? (*compression.list)[segment] : Buffer{};
}
// Returns a segment of an allreduce's input or output, whether that is one array or a list.
template <class Array>
Array segment_in(Array array, const Compression& compression, Range segment) {
  return compression.list ? Array(place_in_list(compression, segment)) : array[segment];
}

inline codec::EncodeContext moment_of(const Compression& compression, uint32_t stream, uint64_t index = 0) {
  return {compression.step, stream, index, compression.feedback.rule};
}

inline bool is_bounded(const Compression& compression) {
  return compression.residual.data && compression.feedback.rule.bound > 0;
}

inline Buffer residual_in(Buffer residual, Range range) {
  return residual.data ? residual[range] : Buffer{};
}

// Returns the part of the residual to add to this rank's term if that term is not encoded. It may have no data.
inline Buffer residual_to_add(const Compression& compression, Range range) {
  return compression.residual.data && !is_bounded(compression) ? compression.residual[range] : Buffer{};
}

// Whether payloads pass through other ranks, in place of one message for each pair.
inline bool relays(const Compression& compression) {
  return compression.algo == Algo::circulant || compression.algo == Algo::ring;
}

// Gathers each rank's part of `x` on all ranks, with the algorithm that carries the payloads.
inline void allgather_payloads(Net& net, Buffer x, const Layout& layout, const Compression& compression,
                               Scratch& scratch) {
  if (compression.algo == Algo::ring) return ring_allgather(net, x, layout);
  relays(compression) ? circulant_allgather(net, x, layout, scratch) : pairwise_allgather(net, x, layout);
}

// Runs body(in, out) on float32, for an algorithm that cannot convert 16-bit floats by segment.
void in_float32(ConstBuffer in, Buffer out, const Compression& compression, auto&& body) {
  if (!is_half(out.dtype)) return body(in, out);
  Stopwatch clock;
  const Buffer wide = borrow(compression.wide, in.count, DType::f32);
  kernels::convert_into(wide, in);
  clock.lap(trace::Phase::encode);
  body(wide, wide);
  clock.lap();
  kernels::convert_sparing_zeros(out, wide);
  clock.lap(trace::Phase::decode);
}

// registry.cc: runs the allreduce that the codec names. `in` may be `out`. If `out` has 16-bit floats, `in` may also be
// f32, at the start of compression.wide.
void compressed_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& compression, Scratch& scratch);

// one_shot.cc: an allreduce in which each rank sends its whole payload to all others. It serves codecs that encode an
// array without the other ranks, where it is the fastest.
void one_shot_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& compression, Scratch& scratch);
// Whether a codec with a large error takes one shot. It does on two ranks, where that sends as many bytes as two shots
// and has a third less error.
inline bool coarse_takes_one_shot(const codec::Codec& codec, int ranks) {
  return ranks == 2 && codec.properties().allreduce == codec::Allreduce::coarse;
}
void coarse_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& compression, Scratch& scratch);
// A one-shot allreduce in two phases, between which the caller exchanges the payloads.
class OneShot {
 public:
  explicit OneShot(Scratch& memory) : memory_(memory) {}

  // Returns the payload of `rank`, which has the same length on all ranks. The residual is unchanged until decode().
  // Payloads are in host memory, even those of a device's arrays.
  ConstBytes encode(ConstBuffer in, int rank, const Compression& compression);
  void decode(const Inputs& payloads, Buffer out, const Compression& compression);

 private:
  Scratch& memory_;
  Bytes payload_;
  std::vector<std::byte> on_host_;  // the copy of a device's payload
  Buffer lost_;                     // the next residual
  Stopwatch clock_;
};

// two_shot.cc: the allreduce for codecs whose payload size depends only on the count.
void two_shot_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& compression, Scratch& scratch);
// Runs the first shot alone, for any codec that encodes an array without the other ranks. A layout's chunks may have
// gaps. The residual is as long as `in`. Over all ranks, results * divisor + residuals = old residuals + inputs, but
// for rounding. `out` may be this rank's chunk of `in`.
void compressed_reduce_scatter(Net& net, ConstBuffer in, Buffer out, const Layout& layout,
                               const Compression& compression, Scratch& scratch);
// Runs the second shot alone. The residual is as long as `in`, which may be this rank's chunk of `out`. Ranks end with
// the same bits.
void compressed_allgather(Net& net, ConstBuffer in, Buffer out, const Layout& layout, const Compression& compression,
                          Scratch& scratch);
// encoded_tree.cc: a tree allreduce for any codec that encodes an array without the other ranks.
void encoded_tree_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& compression, Scratch& scratch);
// tiles.cc: the allreduce of top-k per tile, which keeps every rank's entries.
Layout layout_of_tiles(size_t count, size_t tile, size_t ranks);
bool tiles_take_one_shot(const codec::Codec& codec, int ranks);
void tiles_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& compression, Scratch& scratch);
// sparse.cc: returns this rank's selected entries, without zeros, and counts them in the report. `scratch` is host
// memory.
codec::EntryList select_entries(ConstBuffer in, const codec::TopK& codec, const Compression& compression,
                                Scratch& scratch, Deadline deadline);
// keep_entries() does residual += entries * weight, and put_entries() does out = entries.
void keep_entries(const Compression& compression, codec::EntryList entries, float weight, Deadline deadline);
void put_entries(const Compression& compression, Buffer out, const codec::EntryList& entries, Deadline deadline);
void sparse_allreduce(Net& net, ConstBuffer in, Buffer out, const codec::TopK& codec, const Compression& compression,
                      Scratch& scratch);
// circulant_sparse.cc
void circulant_sparse_allreduce(Net& net, ConstBuffer in, Buffer out, const codec::TopK& codec,
                                const Compression& compression, Scratch& scratch);
// shared_scale.cc, randomk.cc: allreduces of codecs whose encoded form is dense, so that any algorithm can sum it.
void shared_scale_allreduce(Net& net, ConstBuffer in, Buffer out, const codec::SharedScale& codec,
                            const Compression& compression, Scratch& scratch);
void random_allreduce(Net& net, ConstBuffer in, Buffer out, const codec::RandomK& codec, const Compression& compression,
                      Scratch& scratch);
// registry.cc: sums the dense encoded form of those codecs in place.
void sum_entries(Net& net, Buffer entries, const Compression& compression, int divisor, Scratch& scratch);

// sum = in + residual, or `in` if the residual has no data. `sum` may be the residual itself.
inline void add_residual(Buffer sum, ConstBuffer in, Buffer residual) {
  if (!residual.data) return kernels::convert_into(sum, in);
  if (!is_half(in.dtype)) return kernels::reduce_into(sum, in, residual, ReduceOp::sum);
  copy_into(sum, residual);
  kernels::add_widened(sum, in);
}

// hierarchical_compressed.cc: an allreduce that is dense inside nodes, and encodes each rail's chunk between them.
void hierarchical_compressed(Levels& levels, ConstBuffer in, Buffer out, const Compression& compression,
                             Scratch& scratch);
// The two-level reduce-scatter and allgather with a codec. They require has_even_nodes().
void hierarchical_reduce_scatter(Levels& levels, ConstBuffer in, Buffer out, const Layout& layout,
                                 const Compression& compression, Scratch& scratch);
void hierarchical_allgather(Levels& levels, ConstBuffer in, Buffer out, const Layout& layout,
                            const Compression& compression, Scratch& scratch);
// The two-level reduce-scatter and allgather with a codec, for nodes that fail has_even_nodes().
void uneven_reduce_scatter(Net& net, Levels& levels, ConstBuffer in, Buffer out, const Layout& layout,
                           const Compression& compression, Scratch& scratch);
void uneven_allgather(const Operands& operands, const Compression& compression);

}  // namespace pycoll::algo

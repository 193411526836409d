// Collectives whose chunks travel encoded. Sums or averages; ranks end with the same bits. The host's arrays may be
// halves, whose result is that of float32, rounded once.
//
// Every rank calls with an equal codec and step. With feedback, what a rank lost when it encoded its own numbers, and
// what the owner of a chunk lost when it encoded the sum, is kept in the residuals of the rank that lost it, in units
// of a contribution: over all ranks, result * divisor + residuals = old residuals + inputs, but for rounding.
//
// Under a bound (kernels/feedback_rule.h) that holds less what is cleared, and only encoders read the residual. So an
// owner's residual is judged against the sum of its chunk, and one of elements that this rank does not encode stays.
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
  codec::Feedback& feedback;  // of which algorithms take the state of top-k and the report
  Buffer residual;            // f32, where the arrays are; without data: no error feedback
  codec::Payloads& payloads;
  codec::DeviceEntries& entries;
  uint64_t step;  // of random numbers
  Algo algo;      // by which payloads travel: for_payloads(), or direct between the GPUs of a node
  Algo asked;     // by the call, for further dense steps; automatic: by size
  int divisor;    // 1, or the number of ranks for an average
  Scratch& sums;  // of the sums; the dense allreduces inside use another one
  Scratch& wide;  // for halves as f32
  // Of an allreduce on one level whose arrays are not packed yet. They stand for both `in` and `out`.
  ArrayList* list = nullptr;
  // This exchange's share of the link, by which it chooses between one shot and two.
  LinkSpeed link = {};
  bool is_hidden = false;  // Later calls hide its latency, so only its bytes count.
  Owners owners = {};      // of an allreduce, among the ranks that exchange payloads
};

// Where a segment is if the arrays are a list. Otherwise this has no data.
inline Buffer place_in_list(const Compression& how, Range segment) {
  return how.list ? (*how.list)[segment] : Buffer{};
}
// Where a segment of an allreduce's array is in any case.
template <class Array>
Array segment_in(Array array, const Compression& how, Range segment) {
  return how.list ? Array(place_in_list(how, segment)) : array[segment];
}

inline codec::Moment moment_of(const Compression& how, uint32_t stream, uint64_t index = 0) {
  return {how.step, stream, index, how.feedback.rule};
}

inline bool is_bounded(const Compression& how) {
  return how.residual.data && how.feedback.rule.bound > 0;
}

inline Buffer residual_in(Buffer residual, Range range) {
  return residual.data ? residual[range] : Buffer{};
}

// The part of the residual that joins this rank's term where that is added without being encoded. It may have no data.
inline Buffer residual_to_add(const Compression& how, Range range) {
  return how.residual.data && !is_bounded(how) ? how.residual[range] : Buffer{};
}

// Whether payloads pass through other ranks, in place of one message for each pair.
inline bool relays(const Compression& how) {
  return how.algo == Algo::circulant || how.algo == Algo::ring;
}

// Gives all ranks each one's part of `x`, by the route of the payloads.
inline void allgather_payloads(Net& net, Buffer x, const Layout& layout, const Compression& how, Scratch& scratch) {
  if (how.algo == Algo::ring) return ring_allgather(net, x, layout);
  relays(how) ? circulant_allgather(net, x, layout, scratch) : pairwise_allgather(net, x, layout);
}

// Runs body(in, out) on float32, for an algorithm that cannot convert halves by segment.
void in_float32(ConstBuffer in, Buffer out, const Compression& how, auto&& body) {
  if (!is_half(out.dtype)) return body(in, out);
  Stopwatch clock;
  const Buffer wide = borrow(how.wide, in.count, DType::f32);
  kernels::convert_into(wide, in);
  clock.lap(trace::Phase::encode);
  body(wide, wide);
  clock.lap();
  kernels::convert_sparing_zeros(out, wide);
  clock.lap(trace::Phase::decode);
}

// registry.cc: runs the allreduce that the codec names. `in` may be `out`. For an `out` of halves it may also be f32,
// at the start of how.wide.
void compressed_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& how, Scratch& scratch);

// one_shot.cc: codecs whose payloads stand alone, where that is the quickest.
void one_shot_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& how, Scratch& scratch);
// For codecs whose error is large. Two ranks take one shot, which sends as many bytes as two and has a third less
// error.
inline bool coarse_takes_one_shot(const codec::Codec& codec, int ranks) {
  return ranks == 2 && codec.properties().allreduce == codec::Allreduce::coarse;
}
void coarse_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& how, Scratch& scratch);
// One shot in two parts, between which the payloads travel.
class OneShot {
 public:
  explicit OneShot(Scratch& memory) : memory_(memory) {}

  // What `rank` shows all others; every rank's is as long. Until decode() the residual stays as it is.
  ConstBytes encode(ConstBuffer in, int rank, const Compression& how);
  void decode(const Inputs& payloads, Buffer out, const Compression& how);

 private:
  Scratch& memory_;
  Bytes payload_;
  Buffer lost_;  // the residual to be
  Stopwatch clock_;
};

// two_shot.cc: codecs whose bytes follow from the count.
void two_shot_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& how, Scratch& scratch);
// Its two halves by themselves, for any codec that encodes an array alone. A layout's chunks need not touch.
// The residual is as long as `in`. Over all ranks, results * divisor + residuals = old residuals + inputs, but for
// rounding. `out` may be this rank's chunk of `in`.
void compressed_reduce_scatter(Net& net, ConstBuffer in, Buffer out, const Layout& layout, const Compression& how,
                               Scratch& scratch);
// The residual is as long as `in`, which may be this rank's chunk of `out`. Ranks end with the same bits.
void compressed_allgather(Net& net, ConstBuffer in, Buffer out, const Layout& layout, const Compression& how,
                          Scratch& scratch);
// encoded_tree.cc: for any codec that encodes an array alone.
void encoded_tree_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& how, Scratch& scratch);
// tiles.cc: keeps every rank's entries.
Layout layout_of_tiles(size_t count, size_t tile, size_t ranks);
bool tiles_take_one_shot(const codec::Codec& codec, int ranks);
void tiles_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& how, Scratch& scratch);
// sparse.cc. The first gives a rank's selection, without zeros, and reports on it; `scratch` is the host's.
codec::EntryList select_entries(ConstBuffer in, const codec::TopK& codec, const Compression& how, Scratch& scratch,
                                Deadline deadline);
// The others are residual += entries * weight, and out = entries.
void keep_entries(const Compression& how, codec::EntryList entries, float weight, Deadline deadline);
void put_entries(const Compression& how, Buffer out, const codec::EntryList& entries, Deadline deadline);
void sparse_allreduce(Net& net, ConstBuffer in, Buffer out, const codec::TopK& codec, const Compression& how,
                      Scratch& scratch);
// circulant_sparse.cc
void circulant_sparse_allreduce(Net& net, ConstBuffer in, Buffer out, const codec::TopK& codec, const Compression& how,
                                Scratch& scratch);
// Dense once they are encoded, so that any algorithm sums them: shared_scale.cc, randomk.cc.
void shared_scale_allreduce(Net& net, ConstBuffer in, Buffer out, const codec::SharedScale& codec,
                            const Compression& how, Scratch& scratch);
void random_allreduce(Net& net, ConstBuffer in, Buffer out, const codec::RandomK& codec, const Compression& how,
                      Scratch& scratch);
// registry.cc: that sum, in place.
void sum_entries(Net& net, Buffer entries, const Compression& how, int divisor, Scratch& scratch);

// sum = in + residual, or `in` if the residual has no data. `sum` may be the residual itself.
inline void add_residual(Buffer sum, ConstBuffer in, Buffer residual) {
  if (!residual.data) return kernels::convert_into(sum, in);
  if (!is_half(in.dtype)) return kernels::reduce_into(sum, in, residual, ReduceOp::sum);
  copy_into(sum, residual);
  kernels::add_widened(sum, in);
}

// hierarchical_compressed.cc: dense inside nodes, each rail's chunk encoded between them.
void hierarchical_compressed(Levels& levels, ConstBuffer in, Buffer out, const Compression& how, Scratch& scratch);
// These two need even nodes.
void hierarchical_reduce_scatter(Levels& levels, ConstBuffer in, Buffer out, const Layout& layout,
                                 const Compression& how, Scratch& scratch);
void hierarchical_allgather(Levels& levels, ConstBuffer in, Buffer out, const Layout& layout, const Compression& how,
                            Scratch& scratch);
// The same for any other layout.
void uneven_reduce_scatter(Net& net, Levels& levels, ConstBuffer in, Buffer out, const Layout& layout,
                           const Compression& how, Scratch& scratch);
void uneven_allgather(const Operands& operands, const Compression& how);

}  // namespace pycoll::algo

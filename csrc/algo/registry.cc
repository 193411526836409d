#include "algo/registry.h"

#include <algorithm>
#include <array>

#include "algo/compressed/compressed.h"
#include "algo/host_buffer.h"
#include "algo/local.h"
#include "algo/select.h"
#include "core/copy.h"
#include "core/error.h"
#include "core/setting.h"

namespace pycoll::algo {
namespace {

using On = const Operands&;

// ---- Preconditions

bool has_two_ranks(const SelectionInput& q) {
  return q.ranks == 2;
}
bool has_many_ranks(const SelectionInput& q) {
  return are_many(q.ranks);
}
bool can_be_direct(const SelectionInput& q) {
  return q.medium == Medium::shared ? !q.codec : is_one_shot(q);
}
// A dense algorithm can sum the entries of some codecs without decoding them.
bool has_no_payloads(const SelectionInput& q) {
  return !q.codec || q.codec->properties().summed_width;
}
// An allreduce of tiles keeps every rank's entries, and a tree would select among them again.
bool can_be_tree(const SelectionInput& q) {
  return !q.codec || q.codec->properties().allreduce != codec::Allreduce::tiles;
}
bool can_be_multilevel(const SelectionInput& q) {
  return q.has_several_leaders();
}
// Multilevel runs on a single node only if it has been told to use the network there.
bool has_several_nodes(const SelectionInput& q) {
  return q.nodes > 1;
}
bool is_long_for_host_buffer(const SelectionInput& q) {
  return shares_host_buffer(q.link) && !goes_through_leaders(q);
}
bool has_even_levels(const SelectionInput& q) {
  return q.has_levels() && q.even_nodes;
}
bool nccl_applies(const SelectionInput& q) {
  return q.suits_nccl && !q.codec;
}
bool mpi_applies(const SelectionInput& q) {
  return q.has_mpi && !q.on_device && !q.codec && q.bytes <= Offload::kMostBytes;
}

// ---- Entry points

template <auto allreduce>
void allreduce_by(On o) {
  allreduce(o.net, o.in, o.out, o.reduction, o.scratch);
}
template <auto reduce_scatter>
void reduce_scatter_by(On o) {
  reduce_scatter(o.net, o.in, o.out, o.layout, o.reduction, o.scratch);
}

// Allgather algorithms work in the gathered array, so a rank's own chunk has to be there first.
Buffer with_own_chunk(On o) {
  copy_into(o.out[o.layout[size_t(o.net.rank())]], o.in, result_stores(o.net, o.out.bytes()));
  return o.out;
}

// The reduce-scatter of an allreduce of 16-bit floats: it sums in float32, and rounds this rank's chunk into `out`.
Layout sum_halves(On o, decltype(ring_reduce_scatter) reduce_scatter) {
  const Layout layout = layout_of(Partition{o.in.count, size_t(o.net.size())});
  const Range own = layout[size_t(o.net.rank())];
  const Buffer sums = borrow(*o.wide, o.in.count, DType::f32);
  kernels::widen_into(reinterpret_cast<float*>(sums.data), o.in);
  reduce_scatter(o.net, sums, sums[own], layout, o.reduction, o.scratch);
  if (own.count) kernels::narrow_into(o.out[own], reinterpret_cast<const float*>(sums[own].data));
  return layout;
}
void allreduce_by_ring(On o) {
  if (!is_half(o.in.dtype)) return allreduce_by<ring_allreduce>(o);
  if (o.in.count) ring_allgather(o.net, o.out, sum_halves(o, ring_reduce_scatter));
}
void allreduce_by_circulant(On o) {
  if (!is_half(o.in.dtype)) return allreduce_by<circulant_allreduce>(o);
  if (o.in.count) circulant_allgather(o.net, o.out, sum_halves(o, circulant_reduce_scatter), o.scratch);
}
void alltoall_by_bruck(On o) {
  if (o.uneven) return bruck_alltoallv(o.net, o.in, o.layout, o.out, o.received, o.largest, o.scratch);
  bruck_alltoall(o.net, o.in, o.layout, o.out, o.scratch);
}
template <Kind kind>
void by_mpi(On o) {
  if (kind == Kind::alltoall && o.uneven &&
      o.largest * size_of(o.in.dtype) * size_t(o.net.size()) > Offload::kMostBytes)
    return pairwise_alltoall(o.net, o.in, o.layout, o.out, o.received);  // The size was not known at the call.
  o.net.offload({kind, o.in, o.out, o.reduction.op, o.root, o.layout, o.received, o.uneven});
  if (reduces(kind) && (kind != Kind::reduce || o.net.rank() == o.root)) complete(o.out, o.reduction.divisor);
}
// Comparing the calls was the barrier.
void already_done(On) {}

// ---- Early sends

// The longest input that is sent early. If ranks disagree, early sends are received into scratch memory. Beside a
// longer message, the half round trip that they save hardly counts.
constexpr size_t kMostEarlyBytes = 4 << 20;

void first_to_others(On o, EarlySends& first, const auto& part_for) {
  if (o.in.bytes() > kMostEarlyBytes) return;
  for (int hop = 1; hop < o.net.size(); ++hop) {
    const int peer = (o.net.rank() + hop) % o.net.size();
    first.plan(peer, part_for(peer));
  }
}
void first_of_pair(On o, EarlySends& first) {
  if (o.net.size() == 2) first_to_others(o, first, [&](int) { return o.in; });
}
void first_chunks(On o, EarlySends& first) {
  first_to_others(o, first, [&](int peer) { return o.in[o.layout[size_t(peer)]]; });
}
void first_even_chunks(On o, EarlySends& first) {
  if (!o.uneven) first_chunks(o, first);
}
void first_segment(On o, EarlySends& first) {
  first_to_others(o, first, [&](int) { return first_segment_shown(o.net, o.in); });
}
void first_to_root(On o, EarlySends& first) {
  if (o.net.rank() != o.root && o.in.bytes() <= kMostEarlyBytes) first.plan(o.root, o.in);
}
void first_to_owners(On o, EarlySends& first) {
  plan_pairwise(o.net, o.in, layout_of(Partition{o.in.count, size_t(o.net.size())}), first);
}
template <auto plan>
void only_at_root(On o, EarlySends& first) {
  if (o.net.rank() == o.root) plan(o, first);
}

// ---- The table

constexpr Algorithm direct_row(Kind kind, void (*run)(On)) {
  return {
      .name = "direct", .kind = kind, .run = run, .cost = direct_cost, .rounds_once = always, .applies = can_be_direct};
}
constexpr Algorithm nccl_row(Kind kind) {
  return {.name = "nccl", .kind = kind, .rounds_once = always, .applies = nccl_applies, .can_overlap = never};
}
template <Kind kind>
constexpr Algorithm kMpiRow{
    .name = "mpi", .kind = kind, .run = by_mpi<kind>, .applies = mpi_applies, .can_overlap = never};

// Short calls take their own path, in comm/paths/leaders.h. Long chunks with one receiver go straight to it.
template <Kind kind>
constexpr Algorithm multilevel_row(Algo fallback) {
  const auto run = [](On o) {
    if (kind == Kind::gather || kind == Kind::scatter || kind == Kind::alltoall) return to_one_receiver(kind, o);
    if (kind != Kind::barrier) multilevel(kind, o);
  };
  return {.name = "multilevel",
          .kind = kind,
          .run = run,
          .cost = multilevel_cost,
          .applies = can_be_multilevel,
          .fallback = fallback,
          .can_overlap = has_several_nodes,
          .uses_host_buffer = is_long_for_host_buffer,
          .two_levels = true};
}

// A new name goes at the end, because the numbers of names are stored in flight records. PYCOLL_ALGO passes over the
// rows whose `by_setting` is off.
// clang-format off
constexpr Algorithm kRows[] = {
    {"ring", Kind::allreduce, allreduce_by_ring, ring_cost, [](On o, EarlySends& first) { plan_ring(o.net, o.in, first); },
     has_many_ranks},
    {"ring", Kind::reduce_scatter, reduce_scatter_by<ring_reduce_scatter>, ring_cost},
    {"ring", Kind::allgather, [](On o) { ring_allgather(o.net, with_own_chunk(o), o.layout); }, ring_cost},

    {.name = "tree", .kind = Kind::allreduce, .run = allreduce_by<tree_allreduce>, .cost = tree_cost,
     .applies = can_be_tree, .uniform = false},
    {.name = "tree", .kind = Kind::broadcast, .run = [](On o) { tree_broadcast(o.net, o.out, o.root); },
     .cost = tree_cost, .early_sends = only_at_root<first_of_pair>, .uniform = false},
    {.name = "tree", .kind = Kind::reduce,
     .run = [](On o) { tree_reduce(o.net, o.in, o.out, o.root, o.reduction, o.scratch); },
     .cost = tree_cost, .rounds_once = has_two_ranks, .uniform = false},
    {.name = "tree", .kind = Kind::gather,
     .run = [](On o) { tree_gather(o.net, o.in, o.out, o.root, o.layout, o.scratch); },
     .cost = binomial_cost, .uniform = false},
    {.name = "tree", .kind = Kind::scatter,
     .run = [](On o) { tree_scatter(o.net, o.in, o.out, o.root, o.layout, o.scratch); },
     .cost = binomial_cost, .uniform = false},

    {"doubling", Kind::allreduce, allreduce_by<doubling_allreduce>, doubling_cost, first_of_pair, never, has_no_payloads},
    {.name = "doubling", .kind = Kind::barrier, .run = already_done, .cost = doubling_cost,
     .applies = uses_doubling_handshake, .fallback = Algo::dissemination, .by_setting = false},

    {.name = "halving", .kind = Kind::allreduce, .run = allreduce_by<halving_allreduce>, .cost = halving_cost,
     .applies = has_no_payloads},

    {.name = "circulant", .kind = Kind::allreduce, .run = allreduce_by_circulant, .cost = circulant_cost,
     .rounds_once = has_many_ranks},
    {"circulant", Kind::reduce_scatter, reduce_scatter_by<circulant_reduce_scatter>, circulant_cost},
    {"circulant", Kind::allgather, [](On o) { circulant_allgather(o.net, with_own_chunk(o), o.layout, o.scratch); },
     circulant_cost},

    {"pairwise", Kind::allreduce, allreduce_by<pairwise_allreduce>, pairwise_cost, first_to_owners, always},
    {"pairwise", Kind::reduce_scatter, reduce_scatter_by<pairwise_reduce_scatter>, pairwise_cost,
     [](On o, EarlySends& first) { plan_pairwise(o.net, o.in, o.layout, first); }, always},
    {"pairwise", Kind::allgather, [](On o) { pairwise_allgather(o.net, with_own_chunk(o), o.layout); },
     pairwise_cost, first_segment},
    {.name = "pairwise", .kind = Kind::gather,
     .run = [](On o) { pairwise_gather(o.net, o.in, o.out, o.root, o.layout); },
     .cost = pairwise_cost, .early_sends = first_to_root, .uniform = false},
    {.name = "pairwise", .kind = Kind::scatter,
     .run = [](On o) { pairwise_scatter(o.net, o.in, o.out, o.root, o.layout); },
     .cost = pairwise_cost, .early_sends = only_at_root<first_chunks>, .uniform = false},
    {"pairwise", Kind::alltoall, [](On o) { pairwise_alltoall(o.net, o.in, o.layout, o.out, o.received); },
     pairwise_cost, first_even_chunks},

    // Eager and zero-copy calls are direct too. They take their own paths in comm/paths/.
    direct_row(Kind::allreduce, [](On o) { direct_allreduce(o.net, o.in, o.out, o.reduction); }),
    direct_row(Kind::reduce_scatter, [](On o) { direct_reduce_scatter(o.net, o.in, o.out, o.layout, o.reduction); }),
    direct_row(Kind::allgather, [](On o) { direct_allgather(o.net, o.in, o.out, o.layout); }),
    direct_row(Kind::broadcast, [](On o) { direct_broadcast(o.net, o.out, o.root); }),
    direct_row(Kind::reduce, [](On o) { direct_reduce(o.net, o.in, o.out, o.root, o.reduction); }),
    direct_row(Kind::gather, [](On o) { direct_gather(o.net, o.in, o.out, o.root, o.layout); }),
    direct_row(Kind::scatter, [](On o) { direct_scatter(o.net, o.in, o.out, o.root, o.layout); }),
    direct_row(Kind::alltoall, [](On o) { direct_alltoall(o.net, o.in, o.layout, o.out, o.received, o.largest); }),
    direct_row(Kind::barrier, already_done),

    {.name = "hierarchical", .kind = Kind::allreduce,
     .run = [](On o) { hierarchical_allreduce(*o.levels, o.in, o.out, o.reduction, o.scratch); },
     .can_overlap = has_several_nodes, .two_levels = true},
    {.name = "hierarchical", .kind = Kind::reduce_scatter,
     .run = [](On o) { hierarchical_reduce_scatter(*o.levels, o.in, o.out, o.layout, o.reduction, o.scratch); },
     .applies = has_even_levels, .fallback = Algo::circulant, .two_levels = true, .by_setting = false},
    {.name = "hierarchical", .kind = Kind::allgather,
     .run = [](On o) { hierarchical_allgather(*o.levels, with_own_chunk(o), o.layout, o.scratch); },
     .applies = has_even_levels, .fallback = Algo::circulant, .two_levels = true, .by_setting = false},

    {.name = "dissemination", .kind = Kind::alltoall, .run = alltoall_by_bruck, .cost = dissemination_cost,
     .applies = [](const SelectionInput& q) { return q.largest_chunk <= kMostRelayed; },
     .fallback = Algo::pairwise, .by_setting = false},
    {.name = "dissemination", .kind = Kind::barrier, .run = [](On o) { dissemination_barrier(o.net); },
     .cost = dissemination_cost, .applies = [](const SelectionInput& q) { return !uses_doubling_handshake(q); },
     .fallback = Algo::doubling},

    nccl_row(Kind::allreduce),
    nccl_row(Kind::reduce_scatter),
    nccl_row(Kind::allgather),
    nccl_row(Kind::broadcast),
    nccl_row(Kind::reduce),

    kMpiRow<Kind::allreduce>, kMpiRow<Kind::reduce_scatter>, kMpiRow<Kind::allgather>, kMpiRow<Kind::broadcast>,
    kMpiRow<Kind::reduce>, kMpiRow<Kind::gather>, kMpiRow<Kind::scatter>, kMpiRow<Kind::alltoall>,

    multilevel_row<Kind::allreduce>(Algo::ring), multilevel_row<Kind::reduce_scatter>(Algo::ring),
    multilevel_row<Kind::allgather>(Algo::ring), multilevel_row<Kind::broadcast>(Algo::tree),
    multilevel_row<Kind::reduce>(Algo::tree), multilevel_row<Kind::gather>(Algo::pairwise),
    multilevel_row<Kind::scatter>(Algo::pairwise), multilevel_row<Kind::alltoall>(Algo::pairwise),
    multilevel_row<Kind::barrier>(Algo::dissemination),
};
// clang-format on

template <Kind kind, Algo algo = Algo::hierarchical>
constexpr Algorithm kSitesRow{.name = algo == Algo::hierarchical ? "hierarchical" : "multilevel",
                              .kind = kind,
                              .run = [](On o) { hierarchical_between_sites(kind, o); },
                              .rounds_once = always,
                              .can_overlap = has_several_nodes,
                              .uses_host_buffer = algo == Algo::multilevel ? is_long_for_host_buffer : never,
                              .two_levels = true,
                              .between_sites = true,
                              .algo = algo};
template <Kind kind>
constexpr Algorithm kTreeRow{
    .name = "halving", .kind = kind, .run = [](On o) { halving_by_tree(kind, o); }, .algo = Algo::halving};

// ---- The allreduces with a codec

template <class Codec, auto allreduce>
void with_parameters_of(Net& net, ConstBuffer in, Buffer out, const Compression& compression, Scratch& scratch) {
  allreduce(net, in, out, static_cast<const Codec&>(compression.codec), compression, scratch);
}
void top_k_allreduce(Net& net, ConstBuffer in, Buffer out, const codec::TopK& codec, const Compression& compression,
                     Scratch& scratch) {
  (relays(compression) ? circulant_sparse_allreduce : sparse_allreduce)(net, in, out, codec, compression, scratch);
}

// The allreduce of each kind of codec, in the order of codec::Allreduce.
constexpr decltype(&two_shot_allreduce) kCompressedAllreduces[] = {
    two_shot_allreduce,
    coarse_allreduce,
    tiles_allreduce,
    with_parameters_of<codec::TopK, top_k_allreduce>,
    with_parameters_of<codec::RandomK, random_allreduce>,
    with_parameters_of<codec::SharedScale, shared_scale_allreduce>,
};

decltype(&two_shot_allreduce) allreduce_for(const Net& net, size_t count, const Compression& compression) {
  const codec::Properties codec = compression.codec.properties();
  const auto usual = kCompressedAllreduces[size_t(codec.allreduce)];
  if (codec.summed_width) return usual;
  if (compression.algo == Algo::tree) return encoded_tree_allreduce;
  if (compression.algo == Algo::ring) return codec.is_sparse ? one_shot_allreduce : two_shot_allreduce;
  const bool takes_one_shot =
      suits_one_shot(compression.codec, count, net.size(), net.round_trip()) &&
      one_shot_pays(compression.codec, count, net.size(), compression.link, false, compression.is_hidden);
  return takes_one_shot ? one_shot_allreduce : usual;
}

// The rows with their numbers, and an index of them, built at compile time.
struct AlgorithmIndex {
  static constexpr size_t kSize = std::size(kRows);
  std::array<Algorithm, kSize> rows = std::to_array(kRows);
  std::array<std::string_view, kSize + 1> names{};
  std::array<std::array<uint8_t, kSize + 1>, kKinds> places{};  // by kind and number, counted from 1
  size_t count = 1;

  constexpr AlgorithmIndex() {
    names.fill("auto");
    for (size_t place = 0; place < kSize; ++place) {
      const size_t number = size_t(number_of(rows[place].name));
      if (number == count) names[count++] = rows[place].name;
      rows[place].algo = Algo(number);
      places[size_t(rows[place].kind)][number] = uint8_t(place + 1);
    }
  }
  constexpr Algo number_of(std::string_view name) const {
    return Algo(std::find(names.begin(), names.begin() + count, name) - names.begin());
  }
};
constexpr AlgorithmIndex kIndex;
static_assert(kIndex.number_of("multilevel") == Algo::multilevel, "a new algorithm goes at the end of the table");
constexpr auto kRowsBetweenNodes = [] {
  auto rows = kIndex.rows;
  for (Algorithm& row : rows) row.two_levels = true;
  return rows;
}();

}  // namespace

std::span<const Algorithm> algorithms() {
  return kIndex.rows;
}

const Algorithm* find_algorithm(Kind kind, Algo algo) {
  const size_t place = kIndex.places[size_t(kind)][size_t(algo)];
  return place ? &kIndex.rows[place - 1] : nullptr;
}

const Algorithm* row_between_sites(Kind kind, Algo algo) {
  const bool is_multilevel = algo == Algo::multilevel;
  switch (kind) {
    case Kind::allreduce:
      return is_multilevel ? &kSitesRow<Kind::allreduce, Algo::multilevel> : &kSitesRow<Kind::allreduce>;
    case Kind::reduce_scatter:
      return is_multilevel ? &kSitesRow<Kind::reduce_scatter, Algo::multilevel> : &kSitesRow<Kind::reduce_scatter>;
    case Kind::allgather:
      return is_multilevel ? &kSitesRow<Kind::allgather, Algo::multilevel> : &kSitesRow<Kind::allgather>;
    case Kind::broadcast: return &kSitesRow<Kind::broadcast>;
    case Kind::reduce: return &kSitesRow<Kind::reduce>;
    default: return nullptr;
  }
}

const Algorithm& row_between_nodes(Kind kind, Algo algo) {
  return kRowsBetweenNodes[size_t(find_algorithm(kind, algo) - kIndex.rows.data())];
}

const Algorithm* row_by_tree(Kind kind) {
  switch (kind) {
    case Kind::allreduce: return &kTreeRow<Kind::allreduce>;
    case Kind::reduce_scatter: return &kTreeRow<Kind::reduce_scatter>;
    case Kind::reduce: return &kTreeRow<Kind::reduce>;
    default: return nullptr;
  }
}

int algo_count() {
  return int(kIndex.count);
}

Algo parse_algo(std::string_view name) {
  if (const Algo algo = kIndex.number_of(normalized(name)); int(algo) < algo_count()) return algo;
  std::string known;
  for (size_t number = 1; number < kIndex.count; ++number) known += concat(", ", kIndex.names[number]);
  throw InvalidArgument(concat("algo is \"", name, "\", wanted one of auto", known));
}

void dense_allreduce(Net& net, Algo algo, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch) {
  if (algo == Algo::automatic) algo = sum_inside_codec(in.bytes(), net.size());
  find_algorithm(Kind::allreduce, algo)->run({net, in, out, reduction, scratch});
}

void sum_entries(Net& net, Buffer entries, const Compression& compression, int divisor, Scratch& scratch) {
  if (compression.algo != Algo::multilevel)
    return dense_allreduce(net, compression.algo, entries, entries, {ReduceOp::sum, divisor}, scratch);
  multilevel_among(Kind::allreduce, net, compression.owners, entries, kNoLayout, scratch);
  complete(entries, divisor);
}

void compressed_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& compression, Scratch& scratch) {
  compression.feedback.report = {};
  const auto allreduce = allreduce_for(net, in.count, compression);
  const bool has_segments = allreduce == two_shot_allreduce || allreduce == coarse_allreduce;
  if (compression.list && (!has_segments || relays(compression))) {
    const CodecSpan packing(trace::Phase::encode, &compression.codec);
    in = out = (*compression.list)[{0, in.count}];
  }
  const auto run = [&](ConstBuffer from, Buffer to) { allreduce(net, from, to, compression, scratch); };
  has_segments ? run(in, out) : in_float32(in, out, compression, run);
}

void run_encoded(const Algorithm& algorithm, On o, const Compression& compression) {
  const bool is_uneven = o.levels && o.levels->uneven;
  switch (algorithm.kind) {
    case Kind::reduce_scatter:
      if (is_uneven) return uneven_reduce_scatter(o.net, *o.levels, o.in, o.out, o.layout, compression, o.scratch);
      return algorithm.two_levels
                 ? hierarchical_reduce_scatter(*o.levels, o.in, o.out, o.layout, compression, o.scratch)
                 : compressed_reduce_scatter(o.net, o.in, o.out, o.layout, compression, o.scratch);
    case Kind::allgather:
      if (is_uneven) return uneven_allgather(o, compression);
      return algorithm.two_levels ? hierarchical_allgather(*o.levels, o.in, o.out, o.layout, compression, o.scratch)
                                  : compressed_allgather(o.net, o.in, o.out, o.layout, compression, o.scratch);
    default:
      return algorithm.two_levels ? hierarchical_compressed(*o.levels, o.in, o.out, compression, o.scratch)
                                  : compressed_allreduce(o.net, o.in, o.out, compression, o.scratch);
  }
}

}  // namespace pycoll::algo

std::string_view pycoll::name_of(Algo number) {
  return int(number) < algo::algo_count() ? algo::kIndex.names[size_t(number)] : "unknown";
}

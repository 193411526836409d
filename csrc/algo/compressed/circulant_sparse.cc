// Sparse allreduce for many ranks. Every rank selects its k largest elements. Entries go to their owners on the
// circulant graph, and those of one index are added where they meet; none is dropped on the way. Two histograms of the
// sums' magnitudes find the k largest of all, to 8 bits of a mantissa, ties going to the lower index. Owners encode
// these, and all ranks decode the same bytes. The other sums stay in their owners' residuals.
// Cost of P ranks, q = ceil(log2 P): 6q rounds, and 4 more if P is no power of two. A rank sends about k q / 2 entries
// for the sums, fewer where ranks select the same, and k for the result; no message is longer than its range is dense.
// For device arrays, only the selected entries are copied to the host and back.
#include <algorithm>
#include <array>
#include <bit>
#include <cmath>

#include "algo/compressed/relayed_shots.h"
#include "algo/local.h"
#include "algo/window.h"
#include "codec/sparse.h"
#include "core/dry_run.h"
#include "pattern/circulant.h"

namespace pycoll::algo {
namespace {

using codec::EntryList;

// An owner gets at least this many result entries on average, because each payload costs a header.
constexpr size_t kLeastEntriesPerOwner = 256;

// Returns the exponent and the top 8 bits of the mantissa. NaN ranks above infinity.
uint32_t magnitude_of(float x) {
  return (std::bit_cast<uint32_t>(x) & 0x7fffffff) >> 15;
}

// Removes the entries in `range` from the list, and returns them.
EntryList extract_range(EntryList& list, Range range) {
  const auto first = std::lower_bound(list.index.begin(), list.index.end(), range.begin);
  const auto last = std::lower_bound(first, list.index.end(), range.end());
  const auto values = list.value.begin() + (first - list.index.begin()), values_end = values + (last - first);
  EntryList part{{first, last}, {values, values_end}};
  list.value.erase(values, values_end);
  list.index.erase(first, last);
  return part;
}

class CirculantSparse {
 public:
  CirculantSparse(Net& net, size_t count, const codec::TopK& codec, const Compression& compression, Scratch& scratch)
      : net_(net.of_host()),
        codec_(codec),
        compression_(compression),
        scratch_(scratch.device().is_host() ? scratch : host_scratch_),
        k_(codec.entries(count)),
        layout_(spread_layout(count, kLeastEntriesPerOwner * (count / std::max<size_t>(k_, 1)), size_t(net.size()))) {}

  void run(ConstBuffer in, Buffer out) {
    held_ = select_entries(in, codec_, compression_, scratch_, net_.deadline());
    if (is_dry_) held_ = {};
    report().encode += clock_.lap(trace::Phase::encode);
    collect_sums();
    distribute_result(select_result(), out);
  }

 private:
  codec::Report& report() { return compression_.feedback.report; }
  size_t wire_bytes(Range range, size_t entries) const {
    return entries ? codec::sparse_most_bytes(range.count, entries, codec_.format()) : 0;
  }

  // Estimates the entries in a range if each of `ranks` ranks selects at random. A dry run has no real entries.
  size_t expected(Range range, double ranks) const {
    const double density = double(k_) / double(total_of(layout_));
    return size_t(std::round(double(range.count) * (1 - std::pow(1 - density, ranks))));
  }

  // Encodes the entries into `wire`, and adds their rounding error times `weight` to the residual.
  void encode(EntryList entries, Range range, float weight, Bytes wire) {
    if (entries.index.empty()) return;
    codec::sparse_encode(entries.index.data(), entries.value.data(), entries.index.size(), uint32_t(range.begin),
                         range.count, codec_.format(), codec::CodecId::topk, wire);
    report().dense_payloads += codec::CodecId(codec::header_of(wire).codec) == codec::CodecId::identity;
    if (!compression_.residual.data || codec_.format() == codec::ValueFormat::f32) return;
    codec::sparse_lost(entries.value.data(), entries.value.size(), wire);
    keep_entries(compression_, std::move(entries), weight, net_.deadline());
  }

  // Sends entries to their owners, and sums them on the way. Before round k a rank holds entries of the skip(k) chunks
  // from its own on. These wrap around the end of the array, so a message has up to two payloads, preceded by their
  // numbers of entries.
  void collect_sums() {
    const pattern::Circulant graph{net_.rank(), net_.size()};
    Window window(net_, 1);
    for (int round = 0; round < graph.rounds(); ++round) {
      const int to = graph.above(round), from = graph.below(round);
      const auto sent = arc_of(layout_, to, graph.blocks(round));
      const auto received = arc_of(layout_, graph.rank, graph.blocks(round));
      const double terms = double(graph.size) / graph.skip(round);
      std::array<uint64_t, 2> sent_counts, received_counts;
      std::vector<std::byte> outgoing;
      for (size_t i = 0; i < 2; ++i) {
        EntryList part = extract_range(held_, sent[i]);
        sent_counts[i] = is_dry_ ? expected(sent[i], terms) : part.index.size();
        const size_t before = outgoing.size();
        outgoing.resize(before + wire_bytes(sent[i], sent_counts[i]));
        encode(std::move(part), sent[i], 1, Bytes(outgoing).subspan(before));
      }
      report().encode += clock_.lap(trace::Phase::encode);
      net_.exchange(to, std::as_bytes(std::span(sent_counts)), from,
                    std::as_writable_bytes(std::span(received_counts)));
      if (is_dry_) received_counts = {expected(received[0], terms), expected(received[1], terms)};
      const Layout wires = layout_of(
          std::vector{wire_bytes(received[0], received_counts[0]), wire_bytes(received[1], received_counts[1])});
      const Buffer landed = borrow(scratch_, total_of(wires), DType::u8);
      window.exchange(to, outgoing, from, landed.span());
      window.finish();
      report().wire += clock_.lap();
      EntryList theirs;
      for (const size_t i : {size_t(1), size_t(0)})  // by ascending index
        if (wires[i].count)
          codec::append_entries(theirs, landed[wires[i]].span(), received[i], concat("from rank ", from));
      held_ = codec::sum_of_entries(held_, theirs);
      report().decode += clock_.lap(trace::Phase::decode);
    }
  }

  // Returns the k-th largest magnitude among all ranks' sums, or 0 if there are fewer than k.
  uint32_t threshold() {
    uint32_t found = 0;
    size_t above = 0;
    for (const int shift : {8, 0}) {
      std::array<uint32_t, 256> counts{};
      for (const float value : held_.value)
        if (const uint32_t digits = magnitude_of(value) >> shift; digits >> 8 == found) ++counts[digits & 255];
      const Buffer all{reinterpret_cast<std::byte*>(counts.data()), counts.size(), DType::u32};
      dense_allreduce(net_, Algo::automatic, all, all, {ReduceOp::sum}, scratch_);
      uint32_t digit = 255;
      for (; digit > 0 && above + counts[digit] < k_; --digit) above += counts[digit];
      found = found << 8 | digit;
    }
    return found;
  }

  // Leaves this rank's part of the result in held_, and the rest in the residual. Returns each rank's count.
  std::vector<size_t> select_result() {
    struct TieCounts {
      uint32_t above = 0, tied = 0;
    };
    const uint32_t least = threshold();
    const size_t rank = size_t(net_.rank());
    std::vector<TieCounts> counts(layout_.size());
    for (const float value : held_.value) {
      counts[rank].above += magnitude_of(value) > least;
      counts[rank].tied += magnitude_of(value) == least;
    }
    dissemination_allgather(net_, std::as_writable_bytes(std::span(counts)), sizeof(TieCounts), scratch_);
    report().wire += clock_.lap();
    size_t room = k_;
    for (const TieCounts& of : counts) room -= std::min<size_t>(room, of.above);
    std::vector<size_t> entries;
    for (TieCounts& of : counts) {
      of.tied = uint32_t(std::min<size_t>(room, of.tied));
      room -= of.tied;
      entries.push_back(is_dry_ ? expected(layout_[entries.size()], 1) : size_t(of.above) + of.tied);
    }
    EntryList chosen, rest;
    for (size_t i = 0; i < held_.index.size(); ++i) {
      const float value = held_.value[i];
      const bool wins_tie = magnitude_of(value) == least && counts[rank].tied > 0;
      counts[rank].tied -= wins_tie;
      if (wins_tie || magnitude_of(value) > least)
        chosen.push_back(held_.index[i], value);
      else if (std::isfinite(value))
        rest.push_back(held_.index[i], value);
    }
    keep_entries(compression_, std::move(rest), 1, net_.deadline());
    held_ = std::move(chosen);
    return entries;
  }

  void distribute_result(const std::vector<size_t>& entries, Buffer out) {
    const size_t rank = size_t(net_.rank());
    std::vector<size_t> bytes;
    for (size_t owner = 0; owner < layout_.size(); ++owner) bytes.push_back(wire_bytes(layout_[owner], entries[owner]));
    const Layout wires = layout_of(bytes);
    std::vector<std::byte> memory(total_of(wires));
    const Buffer all{memory.data(), memory.size(), DType::u8};
    if (entries[rank])
      complete({reinterpret_cast<std::byte*>(held_.value.data()), entries[rank], DType::f32}, compression_.divisor);
    encode(std::move(held_), layout_[rank], float(compression_.divisor), all[wires[rank]].span());
    report().encode += clock_.lap(trace::Phase::encode);
    circulant_allgather(net_, all, wires, scratch_);
    report().wire += clock_.lap();
    EntryList result;
    for (size_t owner = 0; owner < layout_.size(); ++owner) {
      if (entries[owner] == 0) continue;
      codec::append_entries(result, all[wires[owner]].span(), layout_[owner], concat("from rank ", owner));
      report().kept += codec::sparse_room(codec::header_of(all[wires[owner]].span()));
    }
    put_entries(compression_, out, result, net_.deadline());
    report().decode += clock_.lap(trace::Phase::decode);
  }

  Net net_;
  const codec::TopK& codec_;
  const Compression& compression_;
  Scratch host_scratch_;  // used if the caller's scratch is on a device
  Scratch& scratch_;
  const bool is_dry_ = DryRun::is_running();
  const size_t k_;
  const Layout layout_;
  EntryList held_;
  Stopwatch clock_;
};

}  // namespace

void circulant_sparse_allreduce(Net& net, ConstBuffer in, Buffer out, const codec::TopK& codec,
                                const Compression& compression, Scratch& scratch) {
  if (in.count) CirculantSparse(net, in.count, codec, compression, scratch).run(in, out);
}

}  // namespace pycoll::algo

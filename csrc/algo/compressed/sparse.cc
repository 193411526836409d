// Sparse allreduce, in the manner of Ok-Topk (arXiv 2201.07598) and SparCML (SC 2019): every rank selects its k largest
// elements; the array is divided so that every rank owns as many of the selected ones; owners add up in f32 what they
// are sent, in rank order, select k/P of the sums, and send these to all. A chunk that is shorter dense travels dense.
//
// Cost of P ranks that select k entries each: k(P-1)/P entries sent and about as many received for the sums, k(P-1)/P
// sent and received for the result; so below 6k entries sent and received together, whatever P. Before, the division:
// one allreduce of 64 to 4096 counters, and one of 256 (P-1) for each time that it has to be refined; and twice, for
// each pair, 8 bytes that tell a length. What an owner does not select of its sums stays in its residual, so nothing is
// lost.
//
// Of a device's arrays only entries come to the host, and go back. Their sorted lists are merged, so the host's work
// depends on their number alone.
#include <algorithm>
#include <cmath>

#include "algo/compressed/alltoallv.h"
#include "algo/compressed/balance.h"
#include "algo/compressed/compressed.h"
#include "algo/compressed/stopwatch.h"
#include "algo/local.h"
#include "codec/sparse.h"
#include "kernels/element.h"

namespace pycoll::algo {
namespace {

Buffer buffer(std::span<float> x) {
  return {reinterpret_cast<std::byte*>(x.data()), x.size(), DType::f32};
}

// Where fewer elements than asked for are not zero, a selection is filled up with zeros.
void drop_zeros(std::vector<uint32_t>& index, std::vector<float>& value, size_t selected) {
  size_t kept = 0;
  for (size_t i = 0; i < selected; ++i) {
    if (value[i] == 0) continue;
    index[kept] = index[i];
    value[kept++] = value[i];
  }
  index.resize(kept);
  value.resize(kept);
}

// NaN and infinities are selected first, so none is left unseen.
bool poisoned(const std::vector<float>& selected) {
  return !std::all_of(selected.begin(), selected.end(), [](float x) { return std::isfinite(x); });
}

class Sparse {
 public:
  Sparse(Net& net, ConstBuffer in, Buffer out, const codec::TopK& codec, const Compression& how, Scratch& scratch)
      : net_(net.of_host()),
        in_(in),
        out_(out),
        codec_(codec),
        how_(how),
        scratch_(on_host() ? scratch : host_scratch_) {}

  void run() {
    select();
    divide();
    collect();
    reselect();
    spread();
  }

 private:
  codec::Report& report() { return how_.feedback.report; }
  Buffer residual() const { return how_.residual; }
  bool on_host() const { return in_.device.is_host(); }
  int rank() const { return net_.rank(); }
  size_t ranks() const { return size_t(net_.size()); }
  size_t owners() const { return how_.owners.empty() ? ranks() : how_.owners.size(); }
  Range owned(int rank) const { return chunks_[size_t(rank)]; }
  std::string from(int peer) const { return concat("from rank ", peer); }

  void select() {
    auto [index, value] = select_entries(in_, codec_, how_, scratch_, net_.deadline());
    index_ = std::move(index), value_ = std::move(value);
    report().encode += clock_.lap(trace::Phase::encode);
  }

  void divide() {
    Balance balance(net_, index_, codec_.entries(in_.count), in_.count, scratch_);
    chunks_ = layout_for(how_.owners, balance.chunks(owners()), net_.size());
    report().wire += clock_.lap();
  }

  // Entries [first, last) are in the range.
  Range entries_in(Range range) const {
    const auto begin = std::lower_bound(index_.begin(), index_.end(), range.begin);
    const auto end = std::lower_bound(begin, index_.end(), range.end());
    return {size_t(begin - index_.begin()), size_t(end - begin)};
  }

  // Header and payload of this rank's entries in `range`; what their format does not carry is kept, times `weight`.
  std::vector<std::byte> encode(Range range, float weight) {
    const Range mine = entries_in(range);
    const uint32_t* const index = index_.data() + mine.begin;
    float* const value = value_.data() + mine.begin;
    std::vector<std::byte> wire(codec::sparse_most_bytes(range.count, mine.count, codec_.format()));
    wire.resize(codec::sparse_encode(index, value, mine.count, uint32_t(range.begin), range.count, codec_.format(),
                                     codec::CodecId::topk, wire));
    report().dense_payloads +=
        codec::CodecId(codec::header_of(wire).codec) == codec::CodecId::identity && range.count > 0;
    if (residual().data && codec_.format() != codec::ValueFormat::f32) {
      codec::sparse_lost(value, mine.count, wire);
      if (on_host()) codec::add_entries(residual(), {index, mine.count}, {value, mine.count}, weight);
      for (size_t i = 0; !on_host() && i < mine.count; ++i) kept_.push_back(index[i], value[i] * weight);
    }
    return wire;
  }

  // Every rank's entries of this rank's part, added up in sum_.
  void collect() {
    std::vector<std::vector<std::byte>> outgoing(ranks());
    for (int peer = 0; peer < net_.size(); ++peer)
      if (peer != rank()) outgoing[size_t(peer)] = encode(owned(peer), 1);
    report().encode += clock_.lap(trace::Phase::encode);
    const auto landed = alltoallv().run([&](int peer) -> ConstBytes { return outgoing[size_t(peer)]; });
    report().wire += clock_.lap();
    on_host() ? add_densely(landed) : merge(landed);
    report().decode += clock_.lap(trace::Phase::decode);
  }

  void merge(const auto& landed) {
    const Range mine = entries_in(owned(rank()));
    for (int peer = 0; peer < net_.size(); ++peer) {
      codec::EntryList theirs;
      if (peer != rank()) codec::append_entries(theirs, landed[size_t(peer)], owned(rank()), from(peer));
      for (size_t i = mine.begin; peer == rank() && i < mine.end(); ++i) theirs.push_back(index_[i], value_[i]);
      merged_ = codec::sum_of_entries(merged_, theirs);
    }
    for (float& sum : merged_.value) sum = kernels::canonical(sum);
    sum_ = merged_.value;
  }

  void add_densely(const auto& landed) {
    const Bytes memory = how_.sums.get(owned(rank()).count * sizeof(float));
    sum_ = {reinterpret_cast<float*>(memory.data()), owned(rank()).count};
    std::fill(sum_.begin(), sum_.end(), 0.0f);
    const Range mine = entries_in(owned(rank()));
    for (size_t peer = 0; peer < ranks(); ++peer) {
      if (int(peer) != rank()) {
        codec::decode_add(sum_, landed[peer], from(int(peer)));
        continue;
      }
      for (size_t i = mine.begin; i < mine.end(); ++i) {
        float& sum = sum_[index_[i] - chunks_[peer].begin];
        sum = kernels::canonical(sum + value_[i]);
      }
    }
  }

  // No payload is longer than the whole array would be dense.
  Alltoallv alltoallv() { return {net_, sizeof(codec::WireHeader) + in_.count * sizeof(float), "sparse allreduce"}; }

  // This rank's share of the result; the rest of its sums stays here.
  void reselect() {
    const Range own = owned(rank());
    const size_t k = codec_.entries(in_.count);
    const size_t share = k == in_.count ? own.count : (k + owners() - 1) / owners();  // of everything, everything
    index_.resize(std::min(share, sum_.size()));
    value_.resize(index_.size());
    kernels::TopkState cold;
    drop_zeros(index_, value_,
               kernels::select_topk(sum_.data(), nullptr, sum_.size(), index_.size(), cold,
                                    {index_.data(), value_.data()}, scratch_));
    for (const uint32_t index : index_) sum_[index] = 0;
    if (poisoned(value_)) codec::drop_non_finite(buffer(sum_));
    if (residual().data && !sum_.empty()) keep_rest();
    for (uint32_t& index : index_) index = on_host() ? index + uint32_t(own.begin) : merged_.index[index];
    complete(buffer(std::span(value_)), how_.divisor);
    report().encode += clock_.lap(trace::Phase::encode);
  }

  // residual += sum_
  void keep_rest() {
    if (on_host()) return kernels::add_into(residual()[owned(rank())], buffer(sum_), ReduceOp::sum);
    for (size_t i = 0; i < sum_.size(); ++i)
      if (sum_[i] != 0) kept_.push_back(merged_.index[i], sum_[i]);
  }

  void spread() {
    const std::vector<std::byte> mine = encode(owned(rank()), float(how_.divisor));
    keep_entries(how_, std::move(kept_), 1, net_.deadline());
    report().encode += clock_.lap(trace::Phase::encode);
    const auto landed = alltoallv().run([&](int) -> ConstBytes { return mine; });
    report().wire += clock_.lap();
    codec::EntryList all;
    for (int owner = 0; owner < net_.size(); ++owner) {
      const ConstBytes wire = owner == rank() ? ConstBytes(mine) : ConstBytes(landed[size_t(owner)]);
      const Range range = owned(owner);
      if (on_host())
        codec::decode_into({reinterpret_cast<float*>(out_.at(range.begin)), range.count}, wire, from(owner));
      else
        codec::append_entries(all, wire, range, from(owner));
      report().kept += codec::sparse_room(codec::header_of(wire));
    }
    if (!on_host()) put_entries(how_, out_, all, net_.deadline());
    report().decode += clock_.lap(trace::Phase::decode);
  }

  Net net_;
  const ConstBuffer in_;
  const Buffer out_;
  const codec::TopK& codec_;
  const Compression& how_;
  Scratch host_scratch_;  // where the other one is a device's
  Scratch& scratch_;
  std::vector<uint32_t> index_;
  std::vector<float> value_;
  std::span<float> sum_;  // of this rank's part: dense, or the values of merged_
  // Of a device's arrays. kept_ is for the residual, and has no index twice.
  codec::EntryList merged_, kept_;
  Layout chunks_;
  Stopwatch clock_;
};

}  // namespace

codec::EntryList select_entries(ConstBuffer in, const codec::TopK& codec, const Compression& how, Scratch& scratch,
                                Deadline deadline) {
  codec::EntryList entries = in.device.is_host() ? codec::select(codec, in, how.residual, how.feedback.topk, scratch)
                                                 : how.entries.select(codec, in, how.residual, how.feedback, deadline);
  drop_zeros(entries.index, entries.value, entries.index.size());
  if (poisoned(entries.value) && how.residual.data) codec::drop_non_finite(how.residual);
  how.feedback.report.sent = entries.index.size();
  return entries;
}

void keep_entries(const Compression& how, codec::EntryList entries, float weight, Deadline deadline) {
  if (!how.residual.data || entries.index.empty()) return;
  if (how.residual.device.is_host()) return codec::add_entries(how.residual, entries.index, entries.value, weight);
  for (float& value : entries.value) value *= weight;
  how.entries.add(how.residual, entries, deadline);
}

void put_entries(const Compression& how, Buffer out, const codec::EntryList& entries, Deadline deadline) {
  out.device.is_host() ? codec::put_entries(out, entries) : how.entries.put(out, entries, deadline);
}

void sparse_allreduce(Net& net, ConstBuffer in, Buffer out, const codec::TopK& codec, const Compression& how,
                      Scratch& scratch) {
  Sparse(net, in, out, codec, how, scratch).run();
}

}  // namespace pycoll::algo

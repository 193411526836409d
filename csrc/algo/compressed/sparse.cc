// Sparse allreduce, in the manner of Ok-Topk (arXiv 2201.07598) and SparCML (SC 2019): every rank selects its k largest
// elements; the array is divided so that every rank owns as many of the selected ones; owners add up in f32 what they
// are sent, in rank order, select k/P of the sums, and send these to all. A chunk that is shorter dense travels dense.
// Cost of P ranks that select k entries each: k(P-1)/P entries sent and about as many received for the sums, k(P-1)/P
// sent and received for the result; so below 6k entries sent and received together, whatever P. The division before
// that takes one allreduce of 64 to 4096 counters, and one of 256 (P-1) for each time that it has to be refined. Each
// pair also exchanges an 8-byte length twice. What an owner does not select of its sums stays in its residual, so
// nothing is lost.
// For device arrays, only the selected entries are copied to the host and back. Their sorted lists are merged, so the
// host's work depends on their number alone.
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

// Removes the zeros that pad a selection if the array has too few nonzero elements.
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

// Whether a selection has a NaN or an infinity. These are selected first, so none is missed.
bool has_non_finite(const std::vector<float>& selected) {
  return !std::all_of(selected.begin(), selected.end(), [](float x) { return std::isfinite(x); });
}

class Sparse {
 public:
  Sparse(Net& net, ConstBuffer in, Buffer out, const codec::TopK& codec, const Compression& compression,
         Scratch& scratch)
      : net_(net.of_host()),
        in_(in),
        out_(out),
        codec_(codec),
        compression_(compression),
        scratch_(on_host() ? scratch : host_scratch_) {}

  void run() {
    select();
    partition();
    collect_sums();
    select_result();
    distribute_result();
  }

 private:
  codec::Report& report() { return compression_.feedback.report; }
  Buffer residual() const { return compression_.residual; }
  bool on_host() const { return in_.device.is_host(); }
  int rank() const { return net_.rank(); }
  size_t ranks() const { return size_t(net_.size()); }
  size_t owners() const { return compression_.owners.empty() ? ranks() : compression_.owners.size(); }
  Range owned(int rank) const { return chunks_[size_t(rank)]; }
  std::string from(int peer) const { return concat("from rank ", peer); }

  void select() {
    auto [index, value] = select_entries(in_, codec_, compression_, scratch_, net_.deadline());
    index_ = std::move(index), value_ = std::move(value);
    report().encode += clock_.lap(trace::Phase::encode);
  }

  void partition() {
    Balance balance(net_, index_, codec_.entries(in_.count), in_.count, scratch_);
    chunks_ = layout_for(compression_.owners, balance.chunks(owners()), net_.size());
    report().wire += clock_.lap();
  }

  // Returns the positions of the entries whose indices lie in `range`.
  Range entries_in(Range range) const {
    const auto begin = std::lower_bound(index_.begin(), index_.end(), range.begin);
    const auto end = std::lower_bound(begin, index_.end(), range.end());
    return {size_t(begin - index_.begin()), size_t(end - begin)};
  }

  // Returns the header and payload of this rank's entries in `range`. Their rounding error, times `weight`, goes to the
  // residual.
  std::vector<std::byte> encode(Range range, float weight) {
    const Range own_entries = entries_in(range);
    const uint32_t* const index = index_.data() + own_entries.begin;
    float* const value = value_.data() + own_entries.begin;
    std::vector<std::byte> wire(codec::sparse_most_bytes(range.count, own_entries.count, codec_.format()));
    wire.resize(codec::sparse_encode(index, value, own_entries.count, uint32_t(range.begin), range.count,
                                     codec_.format(), codec::CodecId::topk, wire));
    report().dense_payloads +=
        codec::CodecId(codec::header_of(wire).codec) == codec::CodecId::identity && range.count > 0;
    if (residual().data && codec_.format() != codec::ValueFormat::f32) {
      codec::sparse_lost(value, own_entries.count, wire);
      if (on_host()) codec::add_entries(residual(), {index, own_entries.count}, {value, own_entries.count}, weight);
      for (size_t i = 0; !on_host() && i < own_entries.count; ++i) kept_.push_back(index[i], value[i] * weight);
    }
    return wire;
  }

  // Sums all ranks' entries of this rank's chunk in sum_.
  void collect_sums() {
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
    const Range own_entries = entries_in(owned(rank()));
    for (int peer = 0; peer < net_.size(); ++peer) {
      codec::EntryList theirs;
      if (peer != rank()) codec::append_entries(theirs, landed[size_t(peer)], owned(rank()), from(peer));
      for (size_t i = own_entries.begin; peer == rank() && i < own_entries.end(); ++i)
        theirs.push_back(index_[i], value_[i]);
      merged_ = codec::sum_of_entries(merged_, theirs);
    }
    for (float& sum : merged_.value) sum = kernels::canonical(sum);
    sum_ = merged_.value;
  }

  void add_densely(const auto& landed) {
    const Bytes memory = compression_.sums.get(owned(rank()).count * sizeof(float));
    sum_ = {reinterpret_cast<float*>(memory.data()), owned(rank()).count};
    std::fill(sum_.begin(), sum_.end(), 0.0f);
    const Range own_entries = entries_in(owned(rank()));
    for (size_t peer = 0; peer < ranks(); ++peer) {
      if (int(peer) != rank()) {
        codec::decode_add(sum_, landed[peer], from(int(peer)));
        continue;
      }
      for (size_t i = own_entries.begin; i < own_entries.end(); ++i) {
        float& sum = sum_[index_[i] - chunks_[peer].begin];
        sum = kernels::canonical(sum + value_[i]);
      }
    }
  }

  // No payload is longer than the whole array would be dense.
  Alltoallv alltoallv() { return {net_, sizeof(codec::WireHeader) + in_.count * sizeof(float), "sparse allreduce"}; }

  // Selects this rank's share of the result. The rest of its sums goes to the residual.
  void select_result() {
    const Range own = owned(rank());
    const size_t k = codec_.entries(in_.count);
    // If k is the whole array, every sum is kept.
    const size_t share = k == in_.count ? own.count : (k + owners() - 1) / owners();
    index_.resize(std::min(share, sum_.size()));
    value_.resize(index_.size());
    kernels::TopkState cold;
    drop_zeros(index_, value_,
               kernels::select_topk(sum_.data(), nullptr, sum_.size(), index_.size(), cold,
                                    {index_.data(), value_.data()}, scratch_));
    for (const uint32_t index : index_) sum_[index] = 0;
    if (has_non_finite(value_)) codec::drop_non_finite(buffer(sum_));
    if (residual().data && !sum_.empty()) keep_rest();
    for (uint32_t& index : index_) index = on_host() ? index + uint32_t(own.begin) : merged_.index[index];
    complete(buffer(std::span(value_)), compression_.divisor);
    report().encode += clock_.lap(trace::Phase::encode);
  }

  // residual += sum_
  void keep_rest() {
    if (on_host()) return kernels::add_into(residual()[owned(rank())], buffer(sum_), ReduceOp::sum);
    for (size_t i = 0; i < sum_.size(); ++i)
      if (sum_[i] != 0) kept_.push_back(merged_.index[i], sum_[i]);
  }

  void distribute_result() {
    const std::vector<std::byte> own_payload = encode(owned(rank()), float(compression_.divisor));
    keep_entries(compression_, std::move(kept_), 1, net_.deadline());
    report().encode += clock_.lap(trace::Phase::encode);
    const auto landed = alltoallv().run([&](int) -> ConstBytes { return own_payload; });
    report().wire += clock_.lap();
    codec::EntryList all;
    for (int owner = 0; owner < net_.size(); ++owner) {
      const ConstBytes wire = owner == rank() ? ConstBytes(own_payload) : ConstBytes(landed[size_t(owner)]);
      const Range range = owned(owner);
      if (on_host())
        codec::decode_into({reinterpret_cast<float*>(out_.at(range.begin)), range.count}, wire, from(owner));
      else
        codec::append_entries(all, wire, range, from(owner));
      report().kept += codec::sparse_room(codec::header_of(wire));
    }
    if (!on_host()) put_entries(compression_, out_, all, net_.deadline());
    report().decode += clock_.lap(trace::Phase::decode);
  }

  Net net_;
  const ConstBuffer in_;
  const Buffer out_;
  const codec::TopK& codec_;
  const Compression& compression_;
  Scratch host_scratch_;  // used if the caller's scratch is on a device
  Scratch& scratch_;
  std::vector<uint32_t> index_;
  std::vector<float> value_;
  std::span<float> sum_;  // the sums of this rank's chunk: dense, or the values of merged_
  // Entry lists for device arrays. kept_ goes to the residual, and has no index twice.
  codec::EntryList merged_, kept_;
  Layout chunks_;
  Stopwatch clock_;
};

}  // namespace

codec::EntryList select_entries(ConstBuffer in, const codec::TopK& codec, const Compression& compression,
                                Scratch& scratch, Deadline deadline) {
  codec::EntryList entries =
      in.device.is_host() ? codec::select(codec, in, compression.residual, compression.feedback.topk, scratch)
                          : compression.entries.select(codec, in, compression.residual, compression.feedback, deadline);
  drop_zeros(entries.index, entries.value, entries.index.size());
  if (has_non_finite(entries.value) && compression.residual.data) codec::drop_non_finite(compression.residual);
  compression.feedback.report.sent = entries.index.size();
  return entries;
}

void keep_entries(const Compression& compression, codec::EntryList entries, float weight, Deadline deadline) {
  if (!compression.residual.data || entries.index.empty()) return;
  if (compression.residual.device.is_host())
    return codec::add_entries(compression.residual, entries.index, entries.value, weight);
  for (float& value : entries.value) value *= weight;
  compression.entries.add(compression.residual, entries, deadline);
}

void put_entries(const Compression& compression, Buffer out, const codec::EntryList& entries, Deadline deadline) {
  out.device.is_host() ? codec::put_entries(out, entries) : compression.entries.put(out, entries, deadline);
}

void sparse_allreduce(Net& net, ConstBuffer in, Buffer out, const codec::TopK& codec, const Compression& compression,
                      Scratch& scratch) {
  Sparse(net, in, out, codec, compression, scratch).run();
}

}  // namespace pycoll::algo

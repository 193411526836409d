// Sorts an array with one chunk per rank by rail, so that one operation inside a node moves the chunks of all nodes.
#pragma once
#include "algo/collectives.h"
#include "algo/local.h"

namespace pycoll::algo {

// A copy of an array, sorted by rail. Nodes must be equally large and have consecutive ranks (has_even_nodes()).
class ByRail {
 public:
  ByRail(Levels& levels, const Layout& layout, DType dtype, Scratch& scratch)
      : levels_(levels), layout_(layout), scratch_(scratch), memory_(scratch.another()) {
    std::vector<size_t> rails(size_t(levels.node.size())), own;
    for (size_t rank = 0; rank < layout.size(); ++rank) {
      rails[rank % rails.size()] += layout[rank].count;
      if (rank % rails.size() == rail()) own.push_back(layout[rank].count);
    }
    rails_ = layout_of(rails);
    chunks_ = layout_of(own);
    sorted_ = borrow(memory_, total_of(rails_), dtype);
  }

  // Return the chunks of this rank's rail, one from each node, and their layout in that buffer.
  Buffer own() const { return sorted_[rails_[rail()]]; }
  const Layout& chunks() const { return chunks_; }
  // Copies between own() and the places of its chunks in an array.
  void take_own(ConstBuffer x) { take(rail(), x); }
  void put_own(Buffer x) const { put(rail(), x); }

  // Sums this rail's chunks of `in` over the node, into own().
  void reduce_scatter(ConstBuffer in, ReduceOp op) {
    for (size_t rail = 0; rail < rails_.size(); ++rail) take(rail, in);
    reduce_scatter_inside(levels_, sorted_, own(), rails_, {op}, scratch_);
  }
  // Gathers own() of all ranks of the node into `out`, in the original order.
  void allgather(Buffer out) {
    allgather_inside(levels_, sorted_, rails_, scratch_);
    for (size_t rail = 0; rail < rails_.size(); ++rail) put(rail, out);
  }

 private:
  size_t rail() const { return size_t(levels_.node.rank()); }
  template <class Body>
  void for_chunks(size_t rail, Body&& body) const {
    size_t at = rails_[rail].begin;
    for (size_t rank = rail; rank < layout_.size(); rank += rails_.size()) {
      body(sorted_[{at, layout_[rank].count}], layout_[rank]);
      at += layout_[rank].count;
    }
  }
  void take(size_t rail, ConstBuffer x) {
    for_chunks(rail, [&](Buffer sorted, Range range) { copy_into(sorted, x[range]); });
  }
  void put(size_t rail, Buffer x) const {
    for_chunks(rail, [&](Buffer sorted, Range range) { copy_into(x[range], sorted); });
  }

  Levels& levels_;
  const Layout& layout_;
  Scratch& scratch_;
  Scratch memory_;
  Layout rails_, chunks_;
  Buffer sorted_;
};

}  // namespace pycoll::algo

#include "algo/host_buffer.h"

#include "algo/local.h"
#include "algo/transfers.h"

namespace pycoll::algo {

namespace {

Transport* node_of_host(const Operands& o) {
  const size_t ranks = o.topology->hosts[o.topology->host_of(o.net.rank())].count;
  return o.node && ranks > 1 && size_t(o.node->size()) == ranks ? o.node : nullptr;
}

constexpr size_t whole_lines(size_t count) {
  return (count + 63) / 64 * 64;
}

}  // namespace

std::optional<Net> devices_of_host(const Operands& o) {
  Transport* const node = node_of_host(o);
  return node && node->devices() ? std::optional<Net>(std::in_place, *node, o.net.deadline()) : std::nullopt;
}

HostBuffer::HostBuffer(Kind kind, const Operands& o, Room room, DType dtype)
    : kind_(kind),
      o_(o),
      rank_(o.net.rank()),
      host_(o.topology->hosts[o.topology->host_of(rank_)]),
      place_(o.topology->position_of[size_t(rank_)] - host_.begin),
      neighbours_(o.topology->ranks_at(host_)),
      block_room_(whole_lines(room.stripes * room.longest)),
      stripe_room_(whole_lines(room.longest)),
      devices_(devices_of_host(o)),
      sums_(o.scratch.another()) {
  const size_t count = devices_ ? block_room_ + room.blocks * stripe_room_ : room.blocks * block_room_;
  Transport* const node = node_of_host(o);
  if (node && node->shared() && shares_host_buffer(o.net.speed()) &&
      node->shared()->host_buffer().size() >= count * size_of(dtype))
    shared_ = node->shared();
  if (devices_) devices_->devices()->begin(o.net.deadline());
  memory_ = shared_ ? Buffer{shared_->host_buffer().data(), count, dtype} : borrow(*o.wide, count, dtype);
}

void HostBuffer::place(Block& block, size_t slot) const {
  const Range own = block.stripes[place_];
  block.data = memory_[{devices_ ? 0 : slot * block_room_, total_of(block.stripes)}];
  block.own = devices_ ? memory_[{block_room_ + slot * stripe_room_, own.count}] : block.data[own];
}

// Copies this rank's input for the block's elements from `first` on.
void HostBuffer::pack(Buffer to, const Block& block, size_t first) const {
  for (const Block::Extent& extent : block.extents)
    if (const Range part = overlap_of({extent.at, extent.range.count}, {first, to.count}); part.count)
      copy_into(to[{part.begin - first, part.count}], o_.in[{extent.range.begin + part.begin - extent.at, part.count}]);
}

void HostBuffer::sum_inputs(const Block& block, Reduction reduction) {
  if (!shared_) {
    pack(block.data, block, 0);
    if (devices_) return direct_reduce_scatter(*devices_, block.data, block.own, block.stripes, reduction);
    Net inside = o_.net.among(neighbours_);
    return pairwise_reduce_scatter(inside, block.data, block.own, block.stripes, reduction, sums_);
  }
  const DType dtype = block.data.dtype;
  const size_t most = shared_->bounce_bytes() / size_of(dtype);
  Inputs inputs(host_.count);
  for (size_t first = 0; first < block.data.count; first += most) {
    const Buffer sum = block.data[{first, std::min(most, block.data.count - first)}];
    const size_t bounce = shared_->allocate(sum.bytes());
    pack({shared_->bounce(int(place_), bounce), sum.count, dtype}, block, first);
    shared_->barrier(o_.net.deadline());
    const Range own = Partition{sum.count, host_.count}[place_];
    for (size_t peer = 0; peer < inputs.size(); ++peer)
      inputs[peer] = shared_->bounce(int(peer), bounce) + own.begin * size_of(dtype);
    if (own.count) reduce_inputs(sum[own], inputs, reduction);
  }
  o_.node->account(block.data.bytes());
  shared_->barrier(o_.net.deadline());
}

Range HostBuffer::in_own_chunk(const Block::Extent& extent) const {
  return {extent.range.begin - (rooted(kind_) ? 0 : o_.layout[size_t(rank_)].begin), extent.range.count};
}

void HostBuffer::collect_inputs(const Block& block) {
  const ConstBuffer in = kind_ == Kind::broadcast ? o_.out : o_.in;
  bool has_any = false;
  for (const Block::Extent& extent : block.extents) {
    if (!contains(host_, o_.topology->position_of[size_t(extent.owner)])) continue;
    has_any = true;
    const ConstBuffer own = extent.owner == rank_ ? in[in_own_chunk(extent)] : ConstBuffer();
    const Buffer place = block.data[{extent.at, extent.range.count}];
    move(own, extent.owner, place, shared_ || devices_ ? extent.owner : neighbours_[extent.rail]);
    if (shared_) o_.node->account(own.bytes());
  }
  finish_moves();
  if (shared_ && has_any) shared_->barrier(o_.net.deadline());
  if (devices_) exchange_with_owners(block, false);
}

// Moves the extents of this host's ranks between their owners' copies of the block and the stripes, in one kernel.
// An owner's extents are neighbours within each stripe.
void HostBuffer::exchange_with_owners(const Block& block, bool to_owners) {
  Layout in_block(host_.count, Range{0, 0}), in_stripe = in_block;
  const auto extend = [](Range& range, size_t at, size_t count) {
    range = {range.count ? range.begin : at, range.count + count};
  };
  size_t longest = 0;
  for (const Block::Extent& extent : block.extents) {
    const size_t position = o_.topology->position_of[size_t(extent.owner)];
    if (!contains(host_, position)) continue;
    const Range stripe = block.stripes[extent.rail];
    longest = std::max(longest, stripe.count);
    if (extent.owner == rank_) extend(in_block[extent.rail], extent.at, extent.range.count);
    if (extent.rail == place_) extend(in_stripe[position - host_.begin], extent.at - stripe.begin, extent.range.count);
  }
  to_owners ? direct_alltoall(*devices_, block.own, in_stripe, block.data, in_block, longest)
            : direct_alltoall(*devices_, block.data, in_block, block.own, in_stripe, longest);
}

// Whether `rank` gets this extent of the result. A broadcast's root does not, since its memory may be read-only.
bool HostBuffer::wants(int rank, const Block::Extent& extent) const {
  if (kind_ == Kind::allreduce || kind_ == Kind::allgather) return true;
  return (rank == extent.owner) == reduces(kind_);
}

void HostBuffer::distribute(const Block& block) {
  if (shared_) shared_->barrier(o_.net.deadline());
  if (devices_ && (kind_ == Kind::reduce_scatter || kind_ == Kind::reduce))
    exchange_with_owners(block, true);
  else if (devices_)
    direct_allgather(*devices_, block.own, block.data, block.stripes);
  const bool has_all = shared_ || devices_;
  for (const Block::Extent& extent : block.extents) {
    const ConstBuffer result = block.data[{extent.at, extent.range.count}];
    const int source = has_all ? rank_ : neighbours_[extent.rail];
    if (wants(rank_, extent))
      move(result, source, o_.out[kind_ == Kind::reduce_scatter ? in_own_chunk(extent) : extent.range], rank_);
    if (has_all || source != rank_) continue;
    for (const int target : neighbours_)
      if (target != rank_ && wants(target, extent)) move(result, source, {}, target);
  }
  finish_moves();
}

// Does this rank's part, if it has one, in a copy between two ranks.
void HostBuffer::move(ConstBuffer from, int source, Buffer to, int target) {
  if (source == rank_ && target == rank_) return copy_into(to, from);
  if (source == rank_) tickets_.push_back(o_.net.post_send(target, from));
  if (target == rank_) tickets_.push_back(o_.net.post_recv(source, to.span()));
}

void HostBuffer::finish_moves() {
  for (const Transport::Ticket ticket : tickets_) o_.net.wait(ticket);
  tickets_.clear();
}

}  // namespace pycoll::algo

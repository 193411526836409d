#include "comm/paths/zero_copy.h"

#include <unistd.h>

#include "comm/dispatch.h"

namespace pycoll {
namespace {

void run_resolved(Net& net, const Call& call, const algo::Places& places, Scratch& scratch) {
  const algo::Reduction reduction = reduction_of(call, net.size());
  if (places.by_kernel && call.kind == Kind::allreduce)
    return algo::single_copy_allreduce(net, places, call.in, call.out, reduction, scratch);
  if (places.by_kernel && call.kind == Kind::reduce_scatter)
    return algo::single_copy_reduce_scatter(net, places, call.in, call.out, call.layout, reduction, scratch);
  switch (call.kind) {
    case Kind::allreduce: algo::symmetric_allreduce(net, places, call.in, reduction); break;
    case Kind::reduce: algo::symmetric_reduce(net, places, call.out, call.root, reduction); break;
    case Kind::reduce_scatter: algo::symmetric_reduce_scatter(net, places, call.out, call.layout, reduction); break;
    case Kind::allgather: algo::symmetric_allgather(net, places, call.out, call.layout); break;
    case Kind::gather: algo::symmetric_gather(net, places, call.out, call.root, call.layout); break;
    case Kind::scatter: algo::symmetric_scatter(net, places, call.out, call.root, call.layout); break;
    case Kind::alltoall: algo::symmetric_alltoall(net, places, call.out, call.layout); break;
    default: algo::symmetric_broadcast(net, places, call.out, call.root);
  }
}

}  // namespace

void ZeroCopy::add_region(uint32_t id, Region region) {
  PYCOLL_CHECK(id > 0 && region.parts.size() == size_t(transport_.size()), "region ", id, " has ", region.parts.size(),
               " parts, wanted one for each of ", transport_.size(), " ranks");
  const std::lock_guard lock(mutex_);
  regions_[id] = std::move(region);
}

void ZeroCopy::release_region(uint32_t id) {
  const std::lock_guard lock(mutex_);
  regions_.erase(id);
}

ArrayLocation ZeroCopy::locate(const Call& call) const {
  const std::lock_guard lock(mutex_);
  const auto find = [&](const std::byte* data, size_t bytes, uint32_t& id, uint64_t& at) {
    for (const auto& [candidate, region] : regions_) {
      const std::byte* const own = region.parts[size_t(transport_.rank())];
      if (data < own || data + bytes > own + region.bytes) continue;
      id = candidate;
      at = uint64_t(data - own);
      return;
    }
  };
  ArrayLocation own{0, 0, reinterpret_cast<uint64_t>(call.in.data), reinterpret_cast<uint64_t>(call.out.data),
                    call.device};
  if (call.in.count) find(call.in.data, call.in.bytes(), own.in_region, own.in);
  if (call.out.count) find(call.out.data, call.out.bytes(), own.out_region, own.out);
  return own;
}

void ZeroCopy::detach(const Call& call) {
  const ArrayLocation own = locate(call);
  detach(own.out_region, own.out, call.out.bytes());
  if (call.in.data != call.out.data || call.in.bytes() > call.out.bytes())
    detach(own.in_region, own.in, call.in.bytes());
}

void ZeroCopy::detach(uint32_t id, size_t offset, size_t bytes) {
  const std::lock_guard lock(mutex_);
  const auto region = regions_.find(id);
  if (region == regions_.end() || !region->second.detach) return;
  std::byte* const own = region->second.parts[size_t(transport_.rank())];
  const size_t page = size_t(sysconf(_SC_PAGESIZE)), first = offset / page * page,
               last = (offset + bytes - 1) / page * page;
  // A write during the copy is lost, and the pages at both ends may hold other arrays. So these are copied separately,
  // which is quick.
  region->second.detach({own + first, page});
  if (last == first) return;
  region->second.detach({own + first + page, last - first - page});
  region->second.detach({own + last, page});
}

std::optional<algo::Places> ZeroCopy::resolve(const Call& call, const Locations& locations) const {
  // With uneven counts, a rank does not know where its chunk begins in a peer's array.
  if (call.kind == Kind::alltoall && call.uneven) return {};
  const bool from_root = call.kind == Kind::broadcast || call.kind == Kind::scatter;
  bool symmetric = true, offered = true;
  for (const ArrayLocation& each : from_root ? std::span(locations).subspan(size_t(call.root), 1) : locations) {
    symmetric &= each.in_region && (call.kind != Kind::allreduce || each.out_region);
    offered &= each.offered && !each.in_region && !each.out_region;  // The kernel needs addresses, not offsets.
  }
  if (!symmetric && !offered) return {};
  algo::Places places{{}, {}, !symmetric};
  const std::lock_guard lock(mutex_);
  const auto pointer = [&](size_t peer, uint32_t id, uint64_t at) -> std::byte* {
    if (!symmetric) return reinterpret_cast<std::byte*>(at);
    const auto region = regions_.find(id);
    if (region == regions_.end()) return nullptr;
    places.held.push_back(region->second.memory);
    return region->second.parts[peer] + at;
  };
  for (size_t peer = 0; peer < locations.size(); ++peer) {
    places.in.push_back(pointer(peer, locations[peer].in_region, locations[peer].in));
    places.out.push_back(pointer(peer, locations[peer].out_region, locations[peer].out));
  }
  return places;
}

bool ZeroCopy::run(const Call& call, const Locations& locations, Deadline deadline, Scratch& scratch) {
  // The root would have to sum the arrays of many ranks all by itself.
  if (call.kind == Kind::reduce && transport_.shared()->has_common()) return false;
  const std::optional<algo::Places> places = resolve(call, locations);
  if (!places) return false;
  // A rank that has timed out in the first or the last barrier has its arrays back, and may have changed them.
  Peers& peers = transport_.peers();
  if (peers.failed()) peers.failure()->raise();
  Net net(transport_, deadline);
  run_resolved(net, call, *places, scratch);
  if (places->by_kernel && peers.failed()) peers.failure()->raise();
  return true;
}

}  // namespace pycoll

#include "bind/in_flight.h"

#include <algorithm>

#include "bind/py_frames.h"

namespace pycoll::bind {
namespace {

constexpr size_t kWatched = 32;  // the latest operations, and the first arrays of each: a call stays cheap

bool share_bytes(const std::vector<ConstBuffer>& some, const std::vector<ConstBuffer>& others) {
  for (const ConstBuffer& one : some)
    for (const ConstBuffer& other : others)
      if (std::max(one.data, other.data) < std::min(one.at(one.count), other.at(other.count))) return true;
  return false;
}

}  // namespace

std::string describe_at(const Signature& signature, const std::string& site) {
  return site.empty() ? describe(signature) : concat(describe(signature), " at ", site);
}

std::vector<InFlight::Operation> InFlight::operations_;

InFlight::Memory::Memory(const Call& call, int rank) {
  if (!call.device.is_host()) return;
  if (call.in.data) read.push_back(call.in);
  auto& out = call.kind == Kind::broadcast && rank == call.root ? read : written;
  if (call.out.data) out.push_back(call.out);
  std::copy_n(call.pieces_in.begin(), std::min(call.pieces_in.size(), kWatched), std::back_inserter(read));
  std::copy_n(call.pieces_out.begin(), std::min(call.pieces_out.size(), kWatched), std::back_inserter(out));
}

void InFlight::add(const std::shared_ptr<Work>& work, Memory memory, const Signature& signature, std::string site) {
  if (memory.read.empty() && memory.written.empty()) return;
  if (operations_.size() == kWatched) operations_.erase(operations_.begin());
  operations_.push_back({work, std::move(memory), signature, std::move(site)});
}

void InFlight::compare(const Call& call, int rank) {
  std::erase_if(operations_, [](const Operation& each) {
    const auto work = each.work.lock();
    return !work || work->done();
  });
  const Memory own(call, rank);
  for (const auto& [work, its, signature, site] : operations_)
    if (share_bytes(own.written, its.written) || share_bytes(own.written, its.read) ||
        share_bytes(own.read, its.written))
      return warn_user(concat(name_of(call.kind), ": got an array that is still used by ", describe_at(signature, site),
                              "; wait() for that first"));
}

}  // namespace pycoll::bind

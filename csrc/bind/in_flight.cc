#include "bind/in_flight.h"

#include "bind/py_frames.h"

namespace pycoll::bind {

std::string describe_at(const Signature& signature, const std::string& site) {
  return site.empty() ? describe(signature) : concat(describe(signature), " at ", site);
}

std::vector<InFlight::Operation> InFlight::operations_;

void InFlight::add(const std::shared_ptr<Work>& work, Footprint memory, const Signature& signature, std::string site) {
  if (memory.empty()) return;
  if (operations_.size() == kWatched) operations_.erase(operations_.begin());
  operations_.push_back({work, std::move(memory), signature, std::move(site)});
}

void InFlight::compare(const Call& call, int rank) {
  std::erase_if(operations_, [](const Operation& each) {
    const auto work = each.work.lock();
    return !work || work->done();
  });
  const Footprint own(call, rank, kWatched);
  for (const auto& [work, its, signature, site] : operations_)
    if (own.conflicts_with(its))
      return warn_user(concat(name_of(call.kind), ": got an array that is still used by ", describe_at(signature, site),
                              "; wait() for that first"));
}

}  // namespace pycoll::bind

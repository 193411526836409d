#include "bind/in_flight.h"

#include "bind/py_frames.h"

namespace pycoll::bind {

std::string describe_at(const Signature& signature, const std::string& site) {
  return site.empty() ? describe(signature) : concat(describe(signature), " at ", site);
}

std::vector<InFlight::Operation> InFlight::operations_;

void InFlight::add(const Communicator& communicator, const std::shared_ptr<Work>& work, Footprint memory,
                   const Signature& signature, std::string site) {
  if (memory.empty()) return;
  if (operations_.size() == kWatched) operations_.erase(operations_.begin());
  operations_.push_back({&communicator, work, std::move(memory), signature, std::move(site)});
}

void InFlight::compare(const Call& call, const Communicator& communicator) {
  std::erase_if(operations_, [](const Operation& each) {
    const auto work = each.work.lock();
    return !work || each.generation != forks || work->done();
  });
  const Footprint own(call, communicator.rank(), kWatched);
  std::string user;
  std::vector<std::shared_ptr<Work>> unordered;
  for (const Operation& each : operations_) {
    if (!own.conflicts_with(each.memory)) continue;
    if (user.empty()) user = describe_at(each.signature, each.site);
    // The core keeps a call behind its own communicator's collectives. Of two receives, either may be the first.
    if (each.communicator == &communicator && !point_to_point(each.signature.kind)) continue;
    if (each.signature.kind == Kind::recv && call.kind == Kind::recv) continue;
    if (auto work = each.work.lock()) unordered.push_back(std::move(work));
  }
  if (user.empty()) return;
  warn_user(concat(name_of(call.kind), ": got an array that is still used by ", user, "; wait() for that first"));
  const pybind11::gil_scoped_release unlocked;
  for (const auto& work : unordered) work->wait(Work::kForever);  // The operation has a deadline of its own.
}

}  // namespace pycoll::bind

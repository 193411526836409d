#include "comm/overlap/fiber_device.h"

#include <algorithm>

namespace pycoll {

FiberDevice::~FiberDevice() {
  const OnDevice on(device_, std::nothrow);
  collectives_.reset();
}

bool FiberDevice::has_inputs(const Call& call) {
  return std::ranges::all_of(call.ordering->begins, &DeviceEvent::reached);
}

void FiberDevice::run(Call& call, Deadline deadline) {
  PYCOLL_CHECK_AS(Timeout, has_inputs(call), name_of(call.kind),
                  ": the CUDA device had not computed the input when the time was over");
  if (!collectives_)
    collectives_.emplace(device_, Routes{world_, nullptr}, planning_, node_of_, std::make_shared<NodeMemories>());
  try {
    collectives_->run(call, deadline);
    collectives_->stream().synchronize(deadline, name_of(call.kind));
    collectives_->finish(deadline);  // It lets go of the arrays.
  } catch (...) {
    if (Failure::from(std::current_exception()).kind != Failure::Kind::none) collectives_->abandon();
    throw;
  }
}

FiberDevice::Scope::Scope(FiberDevice& owner)
    : owner_(owner), on_(owner.device_, std::nothrow), outer_(OnStream::switch_to(owner.selection_)) {
  try {
    relaxed_.emplace();
  } catch (const DeviceError&) {  // The device has failed, which the fiber's next call of it raises.
  }
}

}  // namespace pycoll

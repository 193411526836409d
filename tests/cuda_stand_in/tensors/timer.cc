// The clock of DistributedDataParallel, which wants one for the kind of device that its model is on. It tells the
// host's time.
#include <torch/csrc/distributed/c10d/reducer_timer.hpp>

namespace c10d {

class DeviceTimer final : public Timer {
 public:
  explicit DeviceTimer(c10::Device) {}
  std::optional<int64_t> measureDifference(Event start, Event end) override {
    const auto from = getTimestamp(start), to = getTimestamp(end);
    return from && to && *to >= *from ? std::optional(*to - *from) : std::nullopt;
  }
};
C10_REGISTER_TYPED_CLASS_WITH_PRIORITY(TimerRegistry, c10::kCUDA, c10::REGISTRY_PREFERRED, DeviceTimer)

}  // namespace c10d

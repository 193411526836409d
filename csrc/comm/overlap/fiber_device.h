// The streams and memory with which a fiber runs collectives on the arrays of one CUDA device.
//
// A call begins only once its inputs are ready, and ends only once the device has finished it. So these streams never
// hold more than a few short kernels, for which the thread may block, and no other stream has to follow them.
#pragma once
#include <optional>

#include "comm/cuda/device_collectives.h"

namespace pycoll {

class FiberDevice {
 public:
  // `world` is the fiber's transport, between ranks that each have a host to themselves.
  FiberDevice(Device device, Transport& world, const Planning& planning, const std::vector<int>& node_of)
      : device_(device), world_(world), planning_(planning), node_of_(node_of) {}
  ~FiberDevice();

  Device device() const { return device_; }
  // Whether run() would not wait for the work that precedes the call.
  static bool has_inputs(const Call& call);
  void run(Call& call, Deadline deadline);

  // Gives the thread this fiber's device and stream, and restores its own afterwards.
  class Scope {
   public:
    explicit Scope(FiberDevice& owner);
    ~Scope() { owner_.selection_ = OnStream::switch_to(outer_); }

   private:
    FiberDevice& owner_;
    const OnDevice on_;
    std::optional<RelaxedCapture> relaxed_;
    const OnStream::Selection outer_;
  };

 private:
  const Device device_;
  Transport& world_;
  const Planning& planning_;
  const std::vector<int>& node_of_;
  std::optional<DeviceCollectives> collectives_;  // The first call makes them, since that may fail.
  OnStream::Selection selection_;
};

}  // namespace pycoll

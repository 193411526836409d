// Runs collectives on CUDA arrays: with kernels between the GPUs of a node, with NCCL, or staged through the host.
#pragma once
#include "comm/cuda/nccl_collectives.h"
#include "comm/runner.h"
#include "device/bounce.h"

namespace pycoll {

class DeviceRunner final : public CollectiveRunner {
 public:
  // `staged` has the transports for device memory. `node` is null unless the GPUs of all ranks are on one node.
  DeviceRunner(Routes staged, Planning planning, std::vector<int> node_of, DeviceStream& stream, DeviceBounce* node);

  void trim(size_t keep) override;
  void abandon() { nccl_.abandon(); }

 private:
  Plan make_plan(const Call& call) const override;
  void execute(const Call& call, const Plan& plan, Deadline deadline) override;
  void run_on_node(const Call& call, const Plan& plan, Deadline deadline);
  bool travels_with_handshake(const Plan& plan) const;
  void run_on_host(const Call& call, const Plan& plan, Deadline deadline);
  void run_one_shot(const Call& call, Deadline deadline);
  void dispatch(const Call& call, const Plan& plan, Deadline deadline);
  void run_codec_kernels(const Call& call, Deadline deadline);
  void run_nccl(const Call& call, Deadline deadline);

  Transport& world_;
  DeviceBounce* const node_;
  Scratch workspace_;  // for a codec's kernels
  // Host copies of a short call's arrays, which outlast a Suspension.
  std::vector<std::byte> short_in_, short_out_, short_residual_;
  codec::Feedback short_feedback_;
  NcclCollectives nccl_;
  bool nccl_unusable_;
};

}  // namespace pycoll

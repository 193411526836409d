// Runs collectives on the arrays of one device through an installed NCCL.
#pragma once
#include <memory>
#include <string>
#include <string_view>

#include "comm/call.h"
#include "device/launch_order.h"
#include "device/nccl_group.h"

namespace pycoll {

// Returns why NCCL cannot run a call of a kind that it supports, or "" if it can. The reason is the arrays' location,
// their type or the operator.
std::string why_not_nccl(const Call& call);

class NcclCollectives {
 public:
  // `host` carries host memory between all ranks. `near` has the ranks that can see each other's processes.
  NcclCollectives(Transport& host, Peers& near, DeviceStream& stream)
      : host_(host), near_(near), stream_(stream), order_(stream.device(), near) {}

  void run(const Call& call, Deadline deadline);
  void abandon() {
    if (group_) group_->abandon();
  }

 private:
  void make_group(Deadline deadline, std::string_view kind);

  Transport& host_;
  Peers& near_;
  DeviceStream& stream_;
  LaunchOrder order_;
  std::unique_ptr<NcclGroup> group_;  // made by the first call
};

}  // namespace pycoll

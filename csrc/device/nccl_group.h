// NCCL's communicator of the ranks of a group, each with one device. What NCCL does with other ranks is not waited for
// inside its calls: they return, and their state is looked at until they are done, a peer is gone, or the time is over.
#pragma once
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "core/device_stream.h"
#include "core/error.h"
#include "device/nccl_library.h"
#include "device/watch.h"
#include "transport/transport.h"

namespace pycoll {

class Trial;

// All ranks of a group raise it together, with their streams free and their arrays untouched. The log has said why.
struct NcclUnusable : Error {
  using Error::Error;
};

class NcclGroup final : public DeviceWait {
 public:
  // Collective over `host`, which carries the host's memory. Raises InvalidArgument, the same sentence on all ranks,
  // where one of them has no NCCL or another version, and where two have one device; NcclUnusable where it fails its
  // trial, or a rank's setting forbids it. `near`: those who see each other's processes.
  NcclGroup(Transport& host, Peers& near, DeviceStream& stream, Deadline deadline, std::string_view operation);
  ~NcclGroup() override;

  // Enqueues on the stream what the call says. Until the device has done it, somebody looks after it.
  using Call = std::function<Nccl::Result(const Nccl&, Nccl::Comm)>;
  void run(const Call& call, Deadline deadline, std::string_view operation);
  // After a failure: the device waits for nobody any more.
  void abandon();

  void look() override;
  void abort() override;

 private:
  Nccl::UniqueId agree(Deadline deadline, std::string_view operation);
  void connect(Trial& trial, const Nccl::UniqueId& id);
  void try_sum(Trial& trial, Deadline deadline);
  bool has_ended(Nccl::Result result);
  void wait(Nccl::Result result, Deadline deadline, std::string_view operation);
  Nccl::Result state();
  std::string sentence_of(Nccl::Result result) const;
  std::vector<int> others() const;

  Transport& host_;
  Peers& near_;
  DeviceStream& stream_;
  const Nccl* nccl_ = nullptr;
  DeviceEvent end_;  // of the last operation
  std::mutex mutex_;
  Nccl::Comm comm_ = nullptr;        // null once it was aborted
  std::optional<Deadline> failing_;  // a peer's death is an error of NCCL's, too: whoever sees it gets to say so first
  std::unique_ptr<DeviceWatch> watch_;
};

}  // namespace pycoll

// A group's NCCL communicator, with one device per rank. NCCL's calls are nonblocking, and their state is polled until
// they are done, a peer is gone, or the deadline passes.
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

// The error that NCCL cannot be used. All ranks raise it together, with their streams free and their arrays untouched,
// after the log has said why.
struct NcclUnusable : Error {
  using Error::Error;
};

class NcclGroup final : public DeviceWait {
 public:
  // Creates the communicator; all ranks of `host`, the transport for host memory, call it. Raises InvalidArgument, with
  // the same text on all ranks, if one has no NCCL or another version, or two share a device. Raises NcclUnusable if
  // NCCL fails its trial, or a rank's setting forbids it. `near` holds the ranks that see each other's processes.
  NcclGroup(Transport& host, Peers& near, DeviceStream& stream, Deadline deadline, std::string_view operation);
  ~NcclGroup() override;

  // A function that enqueues an NCCL operation. run() calls it, and monitors the peers until the device has finished.
  using Call = std::function<Nccl::Result(const Nccl&, Nccl::Comm)>;
  void run(const Call& call, Deadline deadline, std::string_view operation);
  // Ends the device's waits after a failure.
  void abandon();

  void check_health() override;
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
  DeviceEvent end_;  // the end of the last operation
  std::mutex mutex_;
  Nccl::Comm comm_ = nullptr;        // null once it was aborted
  std::optional<Deadline> failing_;  // Until then, an NCCL error may turn out to be a peer's death.
  std::unique_ptr<DeviceWatch> watch_;
};

}  // namespace pycoll

// Tests a path between GPUs with a known pattern before it is used. A driver's or library's permission is not enough:
// with ACS or an IOMMU on the bus, for example, peer access is granted and does not work.
#pragma once
#include <functional>
#include <string>
#include <string_view>
#include <vector>

#include "core/device_stream.h"
#include "transport/net.h"

namespace pycoll {

// Whether direct paths are allowed. With PYCOLL_CUDA_DIRECT=0 on this rank, its group uses host memory.
bool allows_direct();

// Steps that all ranks take together. Each ends with a barrier and has the same outcome on all ranks; after one that
// has failed on any rank, the others do nothing and return false.
class Trial {
 public:
  // Begins a trial over `net`, which carries host memory and has nothing in flight.
  explicit Trial(Net& net) : net_(net) {}

  // Whether all ranks allow direct paths. This is the first step.
  bool is_allowed();
  // Runs a step, which fails by raising DeviceError or TransportError.
  bool run(const std::function<void()>& step);
  // Waits until done() has been true on every rank. It fails as a step does, or after three seconds of polling by all
  // ranks; time in which one of them got no processor does not count.
  bool await(const std::function<bool()>& done, std::string_view what);
  // Waits like await(), but until the operation's deadline, where it raises Timeout.
  bool await_patiently(const std::function<bool()>& done, std::string_view what);

  const std::string& failure() const { return failure_; }
  // Logs the consequence and the failure on rank 0: as a warning, unless PYCOLL_CUDA_DIRECT caused it.
  void log_failure(std::string_view consequence) const;

 private:
  bool poll(const std::function<bool()>& done, std::string_view what, int rounds);
  bool agree(const std::function<bool()>& step);

  Net& net_;
  std::string failure_;  // that of the lowest rank that failed
  bool forbidden_ = false;
};

// Test data that differ by index and by `factor`. The sum of patterns is the pattern of the sum of their factors.
using Pattern = std::vector<uint32_t>;
Pattern pattern_of(size_t factor, size_t bytes);
// Copies a pattern to or from device memory. Both functions wait for the stream.
void upload(std::byte* to, const Pattern& pattern, DeviceStream& stream, Deadline deadline);
Pattern download(const std::byte* from, size_t bytes, DeviceStream& stream, Deadline deadline);

}  // namespace pycoll

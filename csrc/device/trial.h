// A way between devices is used once a known pattern has come through it. That a driver or a library grants it is not
// enough: with ACS or an IOMMU on the bus, for example, access to a peer's memory is granted and does not work.
#pragma once
#include <functional>
#include <string>
#include <string_view>
#include <vector>

#include "core/device_stream.h"
#include "transport/net.h"

namespace pycoll {

// False if this rank's PYCOLL_CUDA_DIRECT is 0: then its group tries no way, and uses host memory.
bool allows_direct();

// Steps that all ranks take together. Each ends with a barrier and has the same outcome on all ranks; after one that
// has failed on any rank, the others do nothing and return false.
class Trial {
 public:
  // `net` carries the host's memory, and has nothing under way.
  explicit Trial(Net& net) : net_(net) {}

  // The first step: whether all ranks allow the way.
  bool is_allowed();
  // It fails by raising DeviceError or TransportError.
  bool run(const std::function<void()>& step);
  // Until done() has been true on every rank. It fails as a step does, or after three seconds in which all ranks were
  // there to ask it: time in which one of them got no processor does not count.
  bool await(const std::function<bool()>& done, std::string_view what);
  // The same for what may take long: raises Timeout at the operation's deadline.
  bool await_patiently(const std::function<bool()>& done, std::string_view what);

  const std::string& failure() const { return failure_; }
  // Rank 0 logs the consequence and the failure: as a warning, unless the setting has asked for it.
  void log_failure(std::string_view consequence) const;

 private:
  bool poll(const std::function<bool()>& done, std::string_view what, int rounds);
  bool agree(const std::function<bool()>& step);

  Net& net_;
  std::string failure_;  // of the lowest rank that had one
  bool forbidden_ = false;
};

// Words that differ with their place, and with `factor`. The sum of patterns is the pattern of the sum of the factors.
using Pattern = std::vector<uint32_t>;
Pattern pattern_of(size_t factor, size_t bytes);
// To a device's memory, and from there. Both wait for the stream.
void upload(std::byte* to, const Pattern& pattern, DeviceStream& stream, Deadline deadline);
Pattern download(const std::byte* from, size_t bytes, DeviceStream& stream, Deadline deadline);

}  // namespace pycoll

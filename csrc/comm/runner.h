// Runs one collective: plans it, packs and widens its arrays, hands it to the path of its medium, and unpacks.
#pragma once
#include <array>
#include <optional>

#include "algo/compressed/array_list.h"
#include "comm/paths/paths.h"

namespace pycoll {

class CollectiveRunner {
 public:
  // `stream` is that of the arrays' device, or null for host memory.
  CollectiveRunner(Routes routes, Planning planning, std::vector<int> node_of, DeviceStream* stream = nullptr);
  virtual ~CollectiveRunner() = default;

  // Runs the call. `repeats` is the result of repeats(call). If `completes` is false, the peers still see this rank in
  // the call afterwards.
  void run(Call& call, bool repeats, Deadline deadline, bool completes = true);
  // Whether the call has the same arguments as the last one of its kind.
  bool repeats(const Call& call) const { return plans_[size_t(call.kind)].fits(call); }
  const Planning& planning() const { return dispatcher_.planning(); }
  // Sets what decides the order of sums. Call it only before the first collective on two levels.
  void set_order(const SumOrder& order);
  // Discards the cached plans. Call it when the transport's LinkSpeed::learned has changed.
  void forget_plans() { plans_.fill(plans_[size_t(Kind::none)]); }
  ZeroCopy& zero_copy() { return zero_copy_; }
  // Releases each scratch buffer that is larger than `keep` bytes.
  virtual void trim(size_t keep);
  // Takes the arrays of a failed run() out of shared memory, because a slow peer may still have them mapped.
  void detach_arrays(const Call& call);

 protected:
  // cuda/device_runner.h overrides these two for CUDA arrays.
  virtual Plan make_plan(const Call& call) const;
  virtual void execute(const Call& call, const Plan& plan, Deadline deadline);

  Peers& peers_;  // They see this rank's status.
  Dispatcher dispatcher_;
  ZeroCopy zero_copy_;
  NetworkPath network_;
  std::optional<SharedMemoryPath> shared_memory_;  // only if all ranks share memory

 private:
  void start(Call& call, Plan& plan, bool repeats);
  void start_list(Call& call, Plan& plan);
  void begin_timed_event(const Call& call, const Plan& plan, Ticks started) const;
  void convert_and_execute(const Call& call, const Plan& plan, Deadline deadline);
  void convert(const Call& call, const Plan& plan);
  void release_scratch(const Plan& plan);

  const Transport& world_;
  std::array<Plan, kKinds> plans_;  // the last plan of each kind of collective
  Scratch packed_, wide_in_, wide_out_;
  std::optional<algo::ArrayList> list_;  // the arrays of the last call that had an unpacked list
  ConstBuffer converted_in_;  // A resumed call needs these two, since its early sends may still be reading the input.
  Buffer converted_out_;
  size_t recent_ = 0;  // For so many further calls, a long one with a codec counts as recurring.
  bool recurs_ = false;
};

}  // namespace pycoll

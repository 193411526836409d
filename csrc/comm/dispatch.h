// Calls a row of algo/registry.h with the transports and the scratch memory of one communicator.
#pragma once
#include <vector>

#include "algo/compressed/compressed.h"
#include "comm/plan.h"
#include "comm/working_residual.h"

namespace pycoll {

// The transports that carry a communicator's arrays.
struct Routes {
  Transport& world;
  Transport* node;                  // It joins the ranks of this node, in rank order. Null if they use `world` as well.
  Transport* handshakes = nullptr;  // Calls on a device are compared where those on the host are.
  Transport& node_or_world() const { return node ? *node : world; }
};

inline algo::Reduction reduction_of(const Call& call, int size) {
  return {call.op, call.op == ReduceOp::avg ? size : 1, call.by_tree};
}

// The ranks have compared their calls before any of these functions runs, unless its comment says otherwise.
class Dispatcher {
 public:
  // `node_of` has each rank's node, counted from 0. `stream` is that of the arrays' device, or null for host memory.
  // With `leaders`, calls run on those ranks alone, but an average still divides by all ranks.
  Dispatcher(Routes routes, Planning planning, std::vector<int> node_of, DeviceStream* stream,
             std::vector<int> leaders = {});

  int rank() const { return rank_; }
  Net net_over(Transport& transport, Deadline deadline, EarlySends* sent = nullptr) const {
    return leaders_.empty() ? Net(transport, deadline, sent) : Net(transport, deadline).among(leaders_, sent);
  }

  // Lists the messages that the algorithm may send before the calls are compared.
  void plan_early_sends(const Call& call, const algo::Algorithm& algorithm, Deadline deadline, EarlySends& sends);
  void run(const Call& call, const Plan& plan, Deadline deadline, EarlySends* sent = nullptr);
  // Selects and runs an algorithm, for a call whose choice depends on what the ranks have just learned from each other.
  void choose_and_run(const Call& call, const algo::SelectionInput& input, Deadline deadline);
  // Completes an eager call. inputs[rank] has each rank's contribution, or only this rank's chunk of it if `are_whole`
  // is false.
  void run_eager(const Call& call, algo::Inputs& inputs, bool are_whole = true);
  // An eager call with a codec encodes before the calls are compared, and decodes all ranks' payloads afterwards.
  ConstBytes encode(const Call& call);
  void decode(const Call& call, const algo::Inputs& payloads);
  // Gives `body` the state of the call's codec, stores the residual afterwards, and reports the bytes sent.
  void with_codec(const Call& call, Algo chosen, const std::function<void(const algo::Compression&)>& body);
  algo::Operands operands_of(Net& net, const Call& call);

  const Planning& planning() const { return planning_; }
  const pattern::Topology& topology() const { return topology_; }
  void set_order(const SumOrder& order);
  Scratch& scratch() { return scratch_; }
  void trim(size_t keep);

 private:
  void run_row(const Call& call, const algo::Algorithm& algorithm, Deadline deadline, EarlySends* sent);
  algo::Compression compression_of(const Call& call, Algo chosen);
  algo::Owners owners_for(const algo::Algorithm& algorithm) const;
  template <class Run>
  void on_levels(bool of_sites, Deadline deadline, Run&& run);

  Transport& world_;
  Transport* const node_;
  const std::vector<int> node_of_, leaders_;
  const int rank_;
  Planning planning_;
  pattern::Topology topology_{node_of_, planning_.order.site_of};
  // The ranks of each node or site, and of this rank's rail if it is on one. The first two-level operation fills it in.
  struct Grouping {
    algo::Sites groups;
    std::vector<int> rail;
    int rails = 0;
  } by_node_, by_site_;
  algo::Sites sites_;
  Scratch scratch_, sums_, wide_;
  WorkingResidual residual_;
  codec::Payloads payloads_;
  codec::DeviceEntries entries_;
  codec::Feedback unwanted_;  // for calls without error feedback
  algo::OneShot one_shot_{scratch_};
};

}  // namespace pycoll

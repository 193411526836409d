// Where ranks share a link, only their leader uses it to compare calls. Each rank reports its call up the tree of
// pattern/topology.h, the top leaders compare theirs, and the verdict comes back down. Short arrays travel along, so
// the links carry just what they would with one rank on each host or site.
#pragma once
#include "comm/paths/flat.h"

namespace pycoll {

class LeaderPath {
 public:
  LeaderPath(Transport& world, const pattern::Topology& topology, const Planning& planning);

  // Runs the call through the leaders, and returns false on all ranks if their signatures differ. Otherwise the call is
  // complete, unless its kind is none.
  bool run(const Call& call, const Signature& signature, Deadline deadline);
  // Returns the rank that entered that call last, or kNobody if the leaders are too many to tell each other.
  int last_to_come() const { return int(verdict_.last); }
  void trim(size_t keep);

 private:
  // The header that travels up and down the tree. See docs/internals/wire.md.
  struct Header {
    Signature signature;
    uint32_t bytes, differs;
    int64_t last;  // LastArrival::rank
  };
  struct Child {
    Range subtree;
    int rank;
    Header header{};
    Transport::Ticket ticket = 0;
  };

  // leaders.cc has the messages.
  void start(Net& net, const Call& call, const Signature& signature);
  void receive_from(Net& net, const Call& call, size_t child);
  void post(Net& net, int to, Header& header, ConstBuffer payload);
  void wait_for_sends(Net& net);
  void ask_parent(Net& net, const Call& call, bool is_resumed);
  void run_between_leaders(const Call& call, Deadline deadline, bool is_resumed);

  // leader_arrays.cc has what each collective sends up and down.
  bool has_root(const Call& call, Range subtree) const;
  Range input_of(const Call& call, Range subtree) const;
  Range result_of(const Call& call, Range subtree) const;
  void allocate(const Call& call);
  Buffer landing(const Call& call, size_t child) const;
  ConstBuffer result_for(const Call& call, Range subtree) const;
  void combine(const Call& call);
  void prepare_top_call(const Call& call);
  void finish_top_call(const Call& call);
  void take_result(const Call& call);

  Transport& world_;
  const pattern::Topology& topology_;
  const pattern::LeaderTree tree_;
  std::vector<Child> children_;
  std::optional<Dispatcher> top_dispatcher_;
  std::optional<FlatPath> top_path_;
  Scratch memory_, discarded_;
  WorkingResidual residual_{nullptr};

  // These belong to the call under way, and outlast a Suspension.
  size_t reported_ = 0;  // the number of children that have reported
  bool is_combined_ = false;
  algo::LastArrival last_;
  Header own_{}, verdict_{};
  Transport::Ticket answer_ = 0;
  std::vector<Transport::Ticket> sends_;
  size_t count_ = 0;  // the elements of the whole array
  Layout chunks_;     // by position
  Buffer gathered_, sorted_, result_, lost_;
  ConstBuffer input_;  // of this subtree
  algo::Inputs summands_;
  Call top_call_;
  Plan top_plan_;
};

}  // namespace pycoll

#include "comm/paths/leaders.h"

#include <utility>

#include "core/dry_run.h"

namespace pycoll {
namespace {

// The signature of a subtree whose ranks disagree. It equals that of no call.
constexpr Signature kDiffers{.root = -1};

Bytes writable_bytes_of(auto& header) {
  return std::as_writable_bytes(std::span(&header, 1));
}

}  // namespace

LeaderPath::LeaderPath(Transport& world, const pattern::Topology& topology, const Planning& planning)
    : world_(world), topology_(topology), tree_(topology, world.rank()) {
  for (const Range subtree : tree_.children) children_.push_back({subtree, topology.rank_at[subtree.begin]});
  if (!tree_.is_top()) return;
  std::vector<int> leaders, node_of;
  for (const Range subtree : tree_.tops) {
    node_of.push_back(int(leaders.size()));
    leaders.push_back(topology.rank_at[subtree.begin]);
  }
  Planning flat{int(leaders.size()), 1, algo::Medium::messages, Algo::automatic, {}, planning.round_trip};
  flat.order.is_invariant = planning.order.is_invariant;
  flat.order.link = planning.order.link;
  top_dispatcher_.emplace(Routes{world, nullptr}, flat, node_of, nullptr, leaders);
  top_path_.emplace(world, *top_dispatcher_, &last_);
}

bool LeaderPath::run(const Call& call, const Signature& signature, Deadline deadline) {
  Net net(world_, deadline);
  if (!call.is_resumed) start(net, call, signature);
  for (; reported_ < children_.size(); ++reported_) receive_from(net, call, reported_);
  const bool is_resumed = std::exchange(is_combined_, true);
  if (!is_resumed && !own_.differs) combine(call);
  tree_.is_top() ? run_between_leaders(call, deadline, is_resumed) : ask_parent(net, call, is_resumed);
  // Other hosts come first, since they have further to go.
  for (auto child = children_.rbegin(); child != children_.rend(); ++child)
    post(net, child->rank, child->header = verdict_, result_for(call, child->subtree));
  if (!verdict_.differs) take_result(call);
  wait_for_sends(net);
  return !verdict_.differs;
}

void LeaderPath::start(Net& net, const Call& call, const Signature& signature) {
  reported_ = 0, is_combined_ = false;
  verdict_ = own_ = {signature, 0, false, trace::kNobody};
  last_ = {net.rank(), Deadline::now()};
  allocate(call);
  for (Child& child : children_) child.ticket = net.post_recv(child.rank, writable_bytes_of(child.header));
}

// An input is received after a mismatch too, so that the next collective does not read it.
void LeaderPath::receive_from(Net& net, const Call& call, size_t index) {
  Child& child = children_[index];
  net.await_arrival(child.ticket);
  last_.note(int(child.header.last));
  Bytes input = landing(call, index).span();
  const Header& header = child.header;
  if ((header.differs || header.signature != own_.signature || header.bytes != input.size()) && !DryRun::is_running()) {
    own_.differs = true;
    input = discarded_.get(header.bytes);
  }
  if (!input.empty()) net.recv(child.rank, input);
}

void LeaderPath::post(Net& net, int to, Header& header, ConstBuffer payload) {
  header.bytes = header.differs ? 0 : uint32_t(payload.bytes());
  if (header.bytes) sends_.push_back(net.post_header(to, writable_bytes_of(header)));
  sends_.push_back(net.post_send(to, header.bytes ? payload.span() : writable_bytes_of(header)));
}

void LeaderPath::wait_for_sends(Net& net) {
  for (; !sends_.empty(); sends_.pop_back()) net.wait(sends_.back());
}

void LeaderPath::ask_parent(Net& net, const Call& call, bool is_resumed) {
  if (!is_resumed) {
    own_.last = last_.rank;
    post(net, tree_.parent, own_, input_);
    answer_ = net.post_recv(tree_.parent, writable_bytes_of(verdict_));
  }
  net.await_arrival(answer_);
  net.all_came();
  wait_for_sends(net);  // The result may replace the input.
  if (verdict_.differs) return;
  world_.peers().agree(own_.signature);
  if (result_of(call, tree_.own).count) net.recv(tree_.parent, result_.span());
}

void LeaderPath::run_between_leaders(const Call& call, Deadline deadline, bool is_resumed) {
  const bool has_data = !own_.differs && count_;
  if (!is_resumed && has_data) {
    prepare_top_call(call);
    if (!top_plan_.fits(top_call_)) top_plan_ = plan_of(top_call_, top_dispatcher_->planning());
    top_call_.by_tree = top_plan_.by_tree;
    top_plan_.signature = own_.signature;
  }
  top_call_.is_resumed = is_resumed;
  const bool match = has_data ? top_path_->run(top_call_, top_plan_, deadline)
                              : top_path_->compare(own_.differs ? kDiffers : own_.signature, is_resumed, deadline);
  verdict_.differs = own_.differs || !match;
  if (tree_.tops.size() <= algo::kMaxAllPairsRanks) verdict_.last = last_.rank;
  if (match && has_data) finish_top_call(call);
}

void LeaderPath::trim(size_t keep) {
  for (Scratch* scratch : {&memory_, &discarded_}) scratch->trim(keep);
  if (top_dispatcher_) top_dispatcher_->trim(keep);
}

}  // namespace pycoll

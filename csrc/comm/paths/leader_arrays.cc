// What each collective sends through the tree of leaders. A whole array keeps the caller's order, and only a top
// leader sorts it. A subtree's chunks, and its ranks' arrays in an alltoall, are in the order of positions.
#include "comm/paths/leaders.h"

namespace pycoll {
namespace {

bool gathers_chunks(Kind kind) {
  return kind == Kind::allgather || kind == Kind::gather;
}
bool scatters_chunks(Kind kind) {
  return kind == Kind::reduce_scatter || kind == Kind::scatter;
}

// Returns the range `part` of an array, of which `x` holds the range `held`.
template <class Array>
Array held_part(Array x, Range held, Range part) {
  return x[{part.count ? part.begin - held.begin : 0, part.count}];
}

}  // namespace

bool LeaderPath::has_root(const Call& call, Range subtree) const {
  return contains(subtree, topology_.position_of[size_t(call.root)]);
}

// Returns the elements that a subtree sends up.
Range LeaderPath::input_of(const Call& call, Range subtree) const {
  if (call.kind == Kind::alltoall) return {subtree.begin * count_, subtree.count * count_};
  if (gathers_chunks(call.kind)) return joined(chunks_, subtree);
  return {0, reduces(call.kind) || (rooted(call.kind) && has_root(call, subtree)) ? count_ : 0};
}

// Returns the elements that a subtree gets back.
Range LeaderPath::result_of(const Call& call, Range subtree) const {
  if (call.kind == Kind::alltoall) return input_of(call, subtree);
  if (scatters_chunks(call.kind)) return joined(chunks_, subtree);
  return {0, !rooted(call.kind) || has_root(call, subtree) != (call.kind == Kind::broadcast) ? count_ : 0};
}

void LeaderPath::allocate(const Call& call) {
  const Kind kind = call.kind;
  const bool has_chunks = gathers_chunks(kind) || scatters_chunks(kind);
  if (has_chunks) chunks_ = topology_.sorted(call.layout);
  input_ = kind == Kind::broadcast ? ConstBuffer(call.out) : call.in;
  count_ = has_chunks ? total_of(chunks_) : input_.count;
  input_.count = input_of(call, {tree_.own.begin, 1}).count;
  result_ = call.out;
  if (children_.empty() && !tree_.is_top() && !call.compression.codec) return;  // A leaf uses the caller's arrays.
  const size_t longest = kind == Kind::alltoall ? tree_.own.count * count_ : count_;
  const size_t gathered = reduces(kind) ? (children_.size() + 1) * count_ : longest;
  const Buffer all =
      algo::borrow(memory_, 2 * longest + gathered, kind == Kind::scatter ? call.out.dtype : input_.dtype);
  gathered_ = all[{2 * longest, gathered}];
  sorted_ = all[{longest, longest}];
  result_ = kind == Kind::broadcast ? gathered_ : all[{0, result_of(call, tree_.own).count}];
}

Buffer LeaderPath::landing(const Call& call, size_t child) const {
  if (reduces(call.kind)) return gathered_[{(child + 1) * count_, count_}];
  return held_part(gathered_, input_of(call, tree_.own), input_of(call, children_[child].subtree));
}

ConstBuffer LeaderPath::result_for(const Call& call, Range subtree) const {
  return held_part(result_, result_of(call, tree_.own), result_of(call, subtree));
}

// Replaces this rank's input by its subtree's.
void LeaderPath::combine(const Call& call) {
  // Only top leaders encode, so the other ranks pass on an unbounded residual that they have from another layout.
  const codec::Feedback* const feedback = tree_.is_top() ? nullptr : call.compression.feedback;
  lost_ = residual_.begin(feedback && feedback->rule.bound == 0 ? feedback->residual : Buffer());
  if (!count_ || (children_.empty() && !tree_.is_top() && !lost_.count)) return;
  const Buffer combined = gathered_[{0, input_of(call, tree_.own).count}];
  if (reduces(call.kind)) {
    summands_.assign(1, input_.data);
    if (lost_.count) summands_.push_back(lost_.data);
    for (size_t child = 0; child < children_.size(); ++child) summands_.push_back(landing(call, child).data);
    algo::reduce_inputs(combined, summands_, {call.op, 1, call.by_tree});
  } else if (input_.count) {
    copy_into(combined[{0, input_.count}], input_);
  }
  input_ = combined;
}

void LeaderPath::prepare_top_call(const Call& call) {
  Call& top = top_call_;
  top.kind = call.kind, top.op = call.op, top.compression = call.compression, top.uneven = false;
  top.root = rooted(call.kind) ? int(range_at(tree_.tops, topology_.position_of[size_t(call.root)])) : 0;
  top.in = call.kind == Kind::broadcast ? result_ : input_;
  top.out = gathers_chunks(call.kind) ? sorted_[{0, result_.count}] : result_;
  top.layout.clear();
  if (gathers_chunks(call.kind) || scatters_chunks(call.kind))
    for (const Range subtree : tree_.tops) top.layout.push_back(joined(chunks_, subtree));
  if (scatters_chunks(call.kind) && input_.count) {
    for (size_t at = 0; at < chunks_.size(); ++at)
      copy_into(sorted_[chunks_[at]], input_[call.layout[size_t(topology_.rank_at[at])]]);
    top.in = sorted_;
  }
  if (call.kind == Kind::alltoall) {  // Its chunks are sorted by receiver, and then by sender.
    const size_t chunk = call.layout[0].count, senders = tree_.own.count;
    for (size_t at = 0; const int receiver : topology_.rank_at)
      for (size_t sender = 0; sender < senders; ++sender, at += chunk)
        copy_into(sorted_[{at, chunk}], input_[{sender * count_ + size_t(receiver) * chunk, chunk}]);
    for (const Range subtree : tree_.tops) {
      top.layout.push_back({subtree.begin * senders * chunk, subtree.count * senders * chunk});
      top.uneven |= subtree.count != senders && algo::are_many(int(tree_.tops.size()));
    }
    top.in = sorted_, top.out = gathered_, top.received = top.layout;
  }
  top.algo = algo::between_leaders(selection_input_of(top, top_dispatcher_->planning()));
}

void LeaderPath::finish_top_call(const Call& call) {
  for (size_t at = 0; gathers_chunks(call.kind) && result_.count && at < chunks_.size(); ++at)
    copy_into(result_[call.layout[size_t(topology_.rank_at[at])]], sorted_[chunks_[at]]);
  if (call.kind != Kind::alltoall) return;
  const size_t chunk = call.layout[0].count;
  for (size_t at = 0; const Range subtree : tree_.tops)
    for (size_t receiver = 0; receiver < tree_.own.count; ++receiver)
      for (size_t sender = subtree.begin; sender < subtree.end(); ++sender, at += chunk)
        copy_into(result_[{receiver * count_ + size_t(topology_.rank_at[sender]) * chunk, chunk}],
                  gathered_[{at, chunk}]);
}

void LeaderPath::take_result(const Call& call) {
  if (const ConstBuffer own = result_for(call, {tree_.own.begin, 1}); own.count) copy_into(call.out, own);
  if (tree_.is_top() || !call.compression.feedback) return;
  call.compression.feedback->report = {};
  if (lost_.count) fill_with_zeros(lost_);
  residual_.end();
}

}  // namespace pycoll

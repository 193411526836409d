// Moves an array that is divided among some ranks to others, which divide it differently.
#pragma once
#include <algorithm>
#include <vector>

#include "core/copy.h"
#include "transport/net.h"

namespace pycoll::algo {

// The elements that a rank has or wants. A list names each rank at most once.
struct Holding {
  int rank;
  Range range;
};
using Holdings = std::vector<Holding>;

inline Range overlap_of(Range a, Range b) {
  const size_t begin = std::max(a.begin, b.begin), end = std::min(a.end(), b.end());
  return begin < end ? Range{begin, end - begin} : Range{a.begin, 0};
}

// Returns the range of `rank`, which is empty if the list does not name it.
inline Range range_in(const Holdings& holdings, int rank) {
  const auto found = std::ranges::find(holdings, rank, &Holding::rank);
  return found == holdings.end() ? Range{0, 0} : found->range;
}

// In a pipeline, a block takes its next step this many ticks after the last one, which keeps links busy meanwhile.
inline constexpr size_t kLag = 2;

// A set of posted sends and receives. Each array that is passed holds only this rank's range of the holdings.
class Transfers {
 public:
  explicit Transfers(Net& net) : net_(net) {}

  void send(ConstBuffer x, Range own, const Holdings& to) {
    for (const auto& [rank, range] : to)
      if (const Range part = overlap_of(own, range); part.count && rank != net_.rank())
        tickets_.push_back(net_.post_send(rank, x[{part.begin - own.begin, part.count}]));
  }
  void receive(Buffer x, Range own, const Holdings& from) {
    for (const auto& [rank, range] : from)
      if (const Range part = overlap_of(own, range); part.count && rank != net_.rank())
        tickets_.push_back(net_.post_recv(rank, x[{part.begin - own.begin, part.count}].span()));
  }
  void wait() {
    for (const Transport::Ticket ticket : tickets_) net_.wait(ticket);
    tickets_.clear();
  }
  // Posts the sends and the receives, and copies the part that stays on this rank.
  void post(ConstBuffer in, const Holdings& from, Buffer out, const Holdings& to) {
    const Range held = range_in(from, net_.rank()), wanted = range_in(to, net_.rank());
    receive(out, wanted, from);
    send(in, held, to);
    if (const Range part = overlap_of(held, wanted); part.count)
      copy_into(out[{part.begin - wanted.begin, part.count}], in[{part.begin - held.begin, part.count}]);
  }

 private:
  Net& net_;
  std::vector<Transport::Ticket> tickets_;
};

}  // namespace pycoll::algo

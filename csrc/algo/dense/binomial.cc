// Gather and scatter on a binomial tree: few messages at the root, for short chunks. Thakur, Rabenseifner and Gropp
// 2005, "Optimization of collective communication operations in MPICH".
// Cost of P ranks, d = floor(log2 P). Positions count from the root, and position p has [p, p + 2^z) under it, z being
// the trailing zeros of p:
//   gather   d rounds   all but the root send the chunks of their own position and of those under it
//   scatter  d rounds   all send the chunks of the positions under them
// With many ranks, a subtree of more than 4 MiB travels in pieces, which ranks pass on one by one, so that none holds
// more than two.
#include <algorithm>

#include "algo/collectives.h"
#include "algo/local.h"
#include "pattern/many_ranks.h"
#include "pattern/tree.h"

namespace pycoll::algo {
namespace {

constexpr size_t kPieceBytes = 4 << 20;

// The chunks of one subtree of a binomial tree. They start at its root's chunk, and wrap around the end of the array.
struct Subtree {
  pattern::Binomial tree;
  const Layout& layout;
  DType dtype;

  // Chunks that travel as one message, and the child whose subtree has them.
  struct Piece {
    int child;
    std::array<Range, 2> arc;
  };

  Subtree child(int c) const { return {{tree.child(c), tree.size, tree.root}, layout, dtype}; }
  // Returns the number of elements in this rank's chunk and its first `children` subtrees.
  size_t elements(int children) const {
    return count_of(arc_of(layout, tree.rank, std::min(1 << children, tree.span())));
  }
  Range range(int c) const { return {elements(c), elements(c + 1) - elements(c)}; }
  bool is_one_piece() const {
    return !pattern::are_many(tree.size) || tree.span() == 1 ||
           elements(tree.children()) * size_of(dtype) <= kPieceBytes;
  }
  // Returns the pieces of all children, in tree order.
  std::vector<Piece> pieces() const {
    std::vector<Piece> all;
    for (int c = 0; c < tree.children(); ++c) child(c).add_pieces(tree.child(c), all);
    return all;
  }
  void add_pieces(int through, std::vector<Piece>& all) const {
    const bool whole = is_one_piece();
    all.push_back({through, arc_of(layout, tree.rank, whole ? tree.span() : 1)});
    for (int c = 0; !whole && c < tree.children(); ++c) child(c).add_pieces(through, all);
  }
};

// Returns memory for the piece that wraps around the end of the array, if there is one.
Buffer spare_for(const std::vector<Subtree::Piece>& pieces, DType dtype, Scratch& scratch) {
  const auto around = std::ranges::find_if(pieces, [](const auto& piece) { return piece.arc[1].count > 0; });
  return borrow(scratch, around == pieces.end() ? 0 : count_of(around->arc), dtype);
}

// Passes the children's pieces on, up to the parent or down from it. One is received while the one before is sent.
enum class Direction { up, down };
void pass_pieces(Net& net, const Subtree& subtree, Direction direction, Scratch& scratch) {
  const std::vector<Subtree::Piece> pieces = subtree.pieces();
  size_t most = 0;
  for (const auto& piece : pieces) most = std::max(most, count_of(piece.arc));
  const Buffer slots = borrow(scratch, 2 * most, subtree.dtype);
  const auto slot = [&](size_t i) { return slots[{i % 2 * most, count_of(pieces[i].arc)}]; };
  const auto from = [&](size_t i) { return direction == Direction::up ? pieces[i].child : subtree.tree.parent(); };
  const auto to = [&](size_t i) { return direction == Direction::up ? subtree.tree.parent() : pieces[i].child; };
  net.recv(from(0), slot(0).span());
  for (size_t i = 1; i < pieces.size(); ++i) net.exchange(to(i - 1), slot(i - 1), from(i), slot(i).span());
  net.send(to(pieces.size() - 1), slot(pieces.size() - 1));
}

}  // namespace

void tree_gather(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout, Scratch& scratch) {
  const Subtree subtree{{net.rank(), net.size(), root}, layout, in.dtype};
  const pattern::Binomial& tree = subtree.tree;
  std::vector<Transport::Ticket> tickets;
  if (tree.is_root()) {  // pieces land where they belong
    const std::vector<Subtree::Piece> pieces = subtree.pieces();
    const Buffer spare = spare_for(pieces, in.dtype, scratch);
    for (const auto& [child, arc] : pieces) tickets.push_back(net.post_recv(child, landing(out, arc, spare).span()));
    copy_into(out[layout[size_t(root)]], in, result_stores(net, out.bytes()));
    for (const auto ticket : tickets) net.wait(ticket);
    for (const auto& [child, arc] : pieces) unpack(out, arc, landing(out, arc, spare));
    return;
  }
  if (tree.children() == 0) return net.send(tree.parent(), in);
  if (!subtree.is_one_piece()) {
    net.send(tree.parent(), in);
    return pass_pieces(net, subtree, Direction::up, scratch);
  }
  const Buffer all = borrow(scratch, subtree.elements(tree.children()), in.dtype);
  for (int c = 0; c < tree.children(); ++c)
    tickets.push_back(net.post_recv(tree.child(c), all[subtree.range(c)].span()));
  copy_into(all[{0, in.count}], in, result_stores(net, out.bytes()));
  for (const auto ticket : tickets) net.wait(ticket);
  net.send(tree.parent(), all);
}

// The largest subtree is served first, because its chunks have the most hops ahead.
void tree_scatter(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout, Scratch& scratch) {
  const Subtree subtree{{net.rank(), net.size(), root}, layout, out.dtype};
  const pattern::Binomial& tree = subtree.tree;
  std::vector<Transport::Ticket> tickets;
  ConstBuffer own;
  if (tree.is_root()) {
    const std::vector<Subtree::Piece> pieces = subtree.pieces();
    const Buffer spare = spare_for(pieces, out.dtype, scratch);
    for (int c = tree.children() - 1; c >= 0; --c)
      for (const auto& [child, arc] : pieces)
        if (child == tree.child(c)) tickets.push_back(net.post_send(child, packed(in, arc, spare)));
    own = in[layout[size_t(root)]];
  } else if (tree.children() == 0) {
    return net.recv(tree.parent(), out.span());
  } else if (!subtree.is_one_piece()) {
    net.recv(tree.parent(), out.span());
    return pass_pieces(net, subtree, Direction::down, scratch);
  } else {
    const Buffer all = borrow(scratch, subtree.elements(tree.children()), out.dtype);
    net.recv(tree.parent(), all.span());
    for (int c = tree.children() - 1; c >= 0; --c)
      tickets.push_back(net.post_send(tree.child(c), all[subtree.range(c)]));
    own = all[{0, out.count}];
  }
  copy_into(out, own, result_stores(net, out.bytes()));
  for (const auto ticket : tickets) net.wait(ticket);
}

}  // namespace pycoll::algo

// The hierarchical algorithm one level up, for sites of any sizes that share slow links. Each block of the array has a
// home site, where its sum ends or its data begins. A site divides a block among all its ranks, with the reduce-scatter
// and the allgather of hierarchical.cc, and the pieces pass around the ring of sites.
//
// Of S bytes and K sites, the link of a site carries in each direction 2S(K-1)/K in an allreduce, and at most S in the
// others. Sums run in ring order inside a site, then in ring order from the site behind the home. 16-bit floats are
// summed as float32, and cross as such until their sum is complete.
#include <array>

#include "algo/local.h"
#include "algo/registry.h"
#include "algo/select.h"
#include "algo/transfers.h"

namespace pycoll::algo {
namespace {

// Only the work inside sites on the first and the last blocks leaves the slow link idle, so blocks are short.
constexpr size_t kSiteBlocks = 16, kLeastPiece = 16 << 10, kLongestSiteBlock = 4 << 20;

class SiteRing {
 public:
  SiteRing(Kind kind, const Operands& o)
      : o_(o),
        kind_(kind),
        sites_(*o.levels->sites),
        count_(sites_.size()),
        site_(o.levels->site),
        inside_{o.net.among(sites_[site_]), nullptr, 0, o.net.size()},
        dtype_(reduces(kind) ? o.in.dtype : o.out.dtype),
        wide_(reduces(kind) && is_half(dtype_) ? DType::f32 : dtype_),
        gathers_(kind == Kind::allreduce || !reduces(kind)),
        sum_steps_(reduces(kind) ? count_ - 1 : 0),
        steps_(sum_steps_ + (gathers_ ? count_ - 1 : 0)),
        crossing_{Transfers(o.net), Transfers(o.net)},
        local_(o.net) {
    find_homes();
    allocate();
  }

  // In tick t, row t - kLag s of the blocks takes step s. A row has one block of each home.
  void run() {
    if (!is_sorted_ && reduces(kind_))
      for (const auto& [rank, range] : owners_) copy_into(whole_[range], o_.in[o_.layout[size_t(rank)]]);
    if (!reduces(kind_)) copy_own_data();
    begin(0);
    for (size_t tick = 0; tick < rows_ + kLag * steps_; ++tick) {
      crossing_[tick % kLag].wait();
      if (is_chain()) acknowledge(tick);
      for (size_t step = 0; step < sum_steps_; ++step)
        if (const size_t row = tick - kLag * (step + 1); row < rows_) add(row, step);
      for (size_t step = 0; step < steps_; ++step)
        if (const size_t row = tick - kLag * step; row < rows_) cross(row, step);
      if (tick + 1 < rows_) begin(tick + 1);
      if (const size_t row = tick - kLag * steps_; row < rows_) end(row);
    }
    if (!is_sorted_ && kind_ == Kind::allgather)
      for (const auto& [rank, range] : owners_) copy_into(o_.out[o_.layout[size_t(rank)]], whole_[range]);
  }

 private:
  // The chunks of a reduce-scatter or an allgather are sorted by site, so that each home has one range.
  void find_homes() {
    size_t end = 0;
    for (size_t site = 0; site < count_; ++site) {
      const size_t first = end;
      if (kind_ == Kind::allreduce) end = Partition{o_.in.count, count_}[site].end();
      for (const int rank : sites_[site]) {
        if (kind_ == Kind::allreduce || (rooted(kind_) && rank != o_.root)) continue;
        const Range chunk =
            rooted(kind_) ? Range{0, reduces(kind_) ? o_.in.count : o_.out.count} : o_.layout[size_t(rank)];
        is_sorted_ &= chunk.begin == end;
        owners_.push_back({rank, {end, chunk.count}});
        end += chunk.count;
      }
      homes_.push_back({first, end - first});
    }
  }

  void allocate() {
    size_t largest_site = 0;
    for (const auto& members : sites_) largest_site = std::max(largest_site, members.size());
    const size_t bytes = largest_of(homes_) * size_of(wide_), total = homes_.back().end();
    const size_t least = std::max(kLeastPiece * largest_site, bytes_sent_in(4 * o_.net.round_trip()));
    const size_t block =
        std::max(least, std::min(bytes / (kSiteBlocks * (is_chain() ? count_ - 1 : 1)), kLongestSiteBlock));
    rows_ = (bytes + block - 1) / block;
    const size_t longest = (largest_of(homes_) + rows_ - 1) / rows_;
    piece_ = (longest + sites_[site_].size() - 1) / sites_[site_].size();
    live_rows_ = std::min(rows_, kLag * steps_ + 2);

    // The root of a broadcast may have passed memory that cannot be written.
    const bool copies = !is_sorted_ || (kind_ == Kind::broadcast && o_.net.rank() == o_.root);
    const size_t pieces = reduces(kind_) ? live_rows_ * count_ + kLag * sum_steps_ : 0;
    const size_t sums = pieces * piece_, widened = wide_ != dtype_ ? longest : 0;
    const Buffer all =
        borrow(*o_.wide, (sums + widened) * size_of(wide_) + copies * total * size_of(dtype_), DType::u8);
    pieces_ = {all.data, sums, wide_, all.device};
    widened_ = {all.data + pieces_.bytes(), widened, wide_, all.device};
    whole_ = copies ? Buffer{widened_.data + widened_.bytes(), total, dtype_, all.device} : o_.out;
  }

  void copy_own_data() {
    const Range own = range_in(owners_, o_.net.rank());
    if (own.count) copy_into(whole_[own], kind_ == Kind::broadcast ? ConstBuffer(o_.out) : o_.in);
  }

  Range block(size_t row, size_t home) const {
    const Range part = Partition{homes_[home].count, rows_}[row];
    return {homes_[home].begin + part.begin, part.count};
  }
  Layout layout_in(size_t site, Range block) const { return layout_of(Partition{block.count, sites_[site].size()}); }
  Holdings holders(size_t site, Range block) const {
    Holdings all;
    for (const Range& piece : layout_in(site, block))
      all.push_back({sites_[site][all.size()], {block.begin + piece.begin, piece.count}});
    return all;
  }
  Range piece(size_t row, size_t home) const {
    const Range all = block(row, home), own = Partition{all.count, sites_[site_].size()}[size_t(inside_.node.rank())];
    return {all.begin + own.begin, own.count};
  }
  Buffer sum(size_t row, size_t home) const {
    return pieces_[{(row % live_rows_ * count_ + home) * piece_, piece(row, home).count}];
  }
  Buffer landing(size_t row, size_t step) const {
    return pieces_[{(live_rows_ * count_ + step * kLag + row % kLag) * piece_,
                    piece(row, sent_by(behind(), step)).count}];
  }
  bool is_chain() const { return rooted(kind_) && count_ > 2; }
  size_t ahead() const { return (site_ + 1) % count_; }
  size_t behind() const { return (site_ + count_ - 1) % count_; }
  // Returns the home of the block that a site passes on in a step. A sum leaves its home last, and data leaves it
  // first.
  size_t sent_by(size_t site, size_t step) const { return (site + 2 * count_ - step - (sum_steps_ > 0)) % count_; }

  void begin(size_t row) {
    if (!reduces(kind_)) {
      const Range own = range_in(owners_, o_.net.rank());
      local_.post(whole_[own], owners_, whole_[piece(row, site_)], holders(site_, block(row, site_)));
      return local_.wait();
    }
    for (size_t home = 0; home < count_; ++home) {
      const Range range = block(row, home);
      if (!range.count) continue;
      ConstBuffer in = is_sorted_ ? o_.in[range] : ConstBuffer(whole_[range]);
      if (wide_ != dtype_)
        kernels::widen_into(reinterpret_cast<float*>(widened_.data), in), in = widened_[{0, in.count}];
      reduce_scatter_inside(inside_, in, sum(row, home), layout_in(site_, range), {o_.reduction.op}, o_.scratch);
    }
  }

  void cross(size_t row, size_t step) {
    Transfers& transfers = crossing_[(row + kLag * step) % kLag];
    const size_t sent = sent_by(site_, step), received = sent_by(behind(), step);
    const Range out = piece(row, sent), in = piece(row, received);
    transfers.receive(step < sum_steps_ ? landing(row, step) : whole_[in], in, holders(behind(), block(row, received)));
    transfers.send(step < sum_steps_ ? sum(row, sent) : whole_[out], out, holders(ahead(), block(row, sent)));
  }

  // A ring holds each site back until the one behind it has sent, but the first site of a chain would fill its sockets.
  // Its connections then share the link unevenly, and the next site lacks some piece of the first blocks until the end.
  void acknowledge(size_t tick) {
    Net net = o_.net.of_host();
    const std::byte sent{};
    std::vector<std::byte> received(sites_[ahead()].size());
    std::vector<Transport::Ticket> tickets;
    for (size_t step = 0; step < steps_; ++step) {
      const size_t row = tick - kLag * (step + 1), in = sent_by(behind(), step), out = sent_by(site_, step);
      if (row >= rows_ || row + kLag >= rows_) continue;
      for (const auto& [rank, range] : holders(behind(), block(row, in)))
        if (overlap_of(range, piece(row, in)).count) tickets.push_back(net.post_send(rank, ConstBytes(&sent, 1)));
      for (size_t i = 0; const auto& [rank, range] : holders(ahead(), block(row, out)))
        if (overlap_of(range, piece(row, out)).count) tickets.push_back(net.post_recv(rank, {&received[i++], 1}));
    }
    for (const Transport::Ticket ticket : tickets) net.wait(ticket);
  }

  void add(size_t row, size_t step) {
    const size_t home = sent_by(behind(), step);
    const Buffer own = sum(row, home);
    if (!own.count) return;
    const std::byte* const sources[] = {landing(row, step).data, own.data};
    kernels::reduce_all(own, sources, o_.reduction.op, home == site_ ? o_.reduction.divisor : 1);
    if (home == site_ && gathers_) put(whole_[piece(row, home)], own);
  }

  void end(size_t row) {
    for (size_t home = 0; gathers_ && home < count_; ++home)
      if (const Range range = block(row, home); range.count)
        allgather_inside(inside_, whole_[range], layout_in(site_, range), o_.scratch);
    if (gathers_) return;
    Buffer own = sum(row, site_);
    if (const Buffer narrow{widened_.data, own.count, dtype_, own.device}; wide_ != dtype_ && own.count)
      put(narrow, own), own = narrow;
    local_.post(own, holders(site_, block(row, site_)), o_.out, owners_);
    local_.wait();
  }

  void put(Buffer to, ConstBuffer sum) const {
    wide_ == dtype_ ? copy_into(to, sum) : kernels::narrow_into(to, reinterpret_cast<const float*>(sum.data));
  }

  const Operands& o_;
  const Kind kind_;
  const Sites& sites_;
  const size_t count_, site_;
  Levels inside_;
  const DType dtype_, wide_;
  const bool gathers_;
  const size_t sum_steps_, steps_;
  std::array<Transfers, kLag> crossing_;
  Transfers local_;
  Layout homes_;
  Holdings owners_;  // the ranks that get the sums or provide the data
  bool is_sorted_ = true;
  size_t rows_ = 0, live_rows_ = 0, piece_ = 0;
  Buffer pieces_, widened_;  // this rank's sums followed by the incoming ones; a block as float32
  Buffer whole_;             // the sorted array
};

}  // namespace

void hierarchical_between_sites(Kind kind, const Operands& o) {
  SiteRing(kind, o).run();
}

}  // namespace pycoll::algo

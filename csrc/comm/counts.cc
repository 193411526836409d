#include "comm/counts.h"

#include "core/error.h"

namespace pycoll {
namespace {

class Checks {
 public:
  Checks(const Call& call, int rank, int size) : call_(call), rank_(rank), size_(size) {}

  void want(size_t got, size_t wanted, const char* what) const {
    PYCOLL_CHECK(got == wanted, name_of(call_.kind), ": rank ", rank_, " got ", what, " of ", got, " elements, wanted ",
                 wanted);
  }
  Layout uneven(const std::vector<size_t>& counts, const char* what) const {
    PYCOLL_CHECK(counts.size() == size_t(size_), name_of(call_.kind), ": rank ", rank_, " got ", counts.size(), " ",
                 what, ", wanted one for each of ", size_, " ranks");
    return layout_of(counts);
  }
  Layout even(size_t chunk) const { return layout_of(Partition{chunk * size_t(size_), size_t(size_)}); }
  size_t chunk_of(size_t count) const {
    PYCOLL_CHECK(count % size_t(size_) == 0, name_of(call_.kind), ": rank ", rank_, " got ", count,
                 " elements, which do not divide evenly over ", size_, " ranks; give counts");
    return count / size_t(size_);
  }

 private:
  const Call& call_;
  int rank_, size_;
};

// Raises if input and output overlap, unless the call is in place: both are one array, or one is the rank's own chunk
// of the other.
void check_overlap(const Call& call, int rank) {
  const std::byte *in = call.in.data, *out = call.out.data;
  if (!call.in.count || !call.out.count || in >= out + call.out.bytes() || out >= in + call.in.bytes()) return;
  const auto own = [&](ConstBuffer whole) { return whole[call.layout[size_t(rank)]].data; };
  bool in_place = false;
  switch (call.kind) {
    case Kind::allreduce:
    case Kind::reduce:
    case Kind::broadcast: in_place = in == out; break;
    case Kind::reduce_scatter:
    case Kind::scatter: in_place = out == own(call.in); break;
    case Kind::allgather:
    case Kind::gather: in_place = in == own(call.out); break;
    default: break;
  }
  PYCOLL_CHECK(
      in_place, name_of(call.kind), ": rank ", rank,
      " got an out array that overlaps its array, wanted memory of its own, or the place that in-place use has");
}

void fill_layouts(Call& call, int rank, int size, const std::optional<std::vector<size_t>>& counts,
                  const std::optional<std::vector<size_t>>& received_counts) {
  const Checks checks(call, rank, size);
  const bool at_root = rank == call.root;
  const size_t me = size_t(rank);
  switch (call.kind) {
    case Kind::reduce_scatter:
      call.layout = counts ? checks.uneven(*counts, "counts") : checks.even(checks.chunk_of(call.in.count));
      checks.want(call.in.count, total_of(call.layout), "an array");
      checks.want(call.out.count, call.layout[me].count, "an out array");
      return;
    case Kind::allgather:
    case Kind::gather:
      call.layout = counts ? checks.uneven(*counts, "counts") : checks.even(call.in.count);
      checks.want(call.in.count, call.layout[me].count, "an array");
      if (call.kind == Kind::allgather || at_root) checks.want(call.out.count, total_of(call.layout), "an out array");
      return;
    case Kind::scatter:
      call.layout = counts ? checks.uneven(*counts, "counts") : checks.even(call.out.count);
      checks.want(call.out.count, call.layout[me].count, "an out array");
      if (at_root) checks.want(call.in.count, total_of(call.layout), "an array");
      return;
    case Kind::alltoall:
      PYCOLL_CHECK(bool(counts) == bool(received_counts), "alltoall: rank ", rank,
                   " got send_counts without recv_counts or the reverse, wanted both or neither");
      call.layout = counts ? checks.uneven(*counts, "send_counts") : checks.even(checks.chunk_of(call.in.count));
      call.received = received_counts ? checks.uneven(*received_counts, "recv_counts") : call.layout;
      checks.want(call.in.count, total_of(call.layout), "an array");
      checks.want(call.out.count, total_of(call.received), "an out array");
      return;
    default: return;
  }
}

}  // namespace

void set_counts(Call& call, int rank, int size, const std::optional<std::vector<size_t>>& counts,
                const std::optional<std::vector<size_t>>& received_counts) {
  call.uneven = counts || received_counts;
  if (call.kind != Kind::allreduce && call.kind != Kind::reduce)
    fill_layouts(call, rank, size, counts, received_counts);
  else if (call.pieces_in.empty() && (call.kind == Kind::allreduce || rank == call.root))
    Checks(call, rank, size).want(call.out.count, call.in.count, "an out array");
  check_overlap(call, rank);
}

bool moves_elements(const Call& call) {
  return !reduces(call.kind) && call.in.dtype != DType::u8 && call.pieces_in.empty() && !call.compression.codec;
}

Call in_bytes(Call call) {
  const size_t element = size_of(call.in.dtype);
  for (Layout* layout : {&call.layout, &call.received})
    for (Range& range : *layout) range = {range.begin * element, range.count * element};
  call.in = {call.in.data, call.in.bytes(), DType::u8, call.in.device};
  call.out = {call.out.data, call.out.bytes(), DType::u8, call.out.device};
  return call;
}

}  // namespace pycoll

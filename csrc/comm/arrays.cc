#include "comm/arrays.h"

#include "core/error.h"

namespace pycoll {
namespace {

// Whether a rank must pass an input array, and whether it must pass an output array.
constexpr bool gives(Kind kind, bool at_root) {
  return kind != Kind::barrier && kind != Kind::recv && (kind != Kind::scatter || at_root);
}
constexpr bool gets(Kind kind, bool at_root) {
  return kind != Kind::barrier && kind != Kind::send && ((kind != Kind::reduce && kind != Kind::gather) || at_root);
}

void check_list(Kind kind, int rank, const std::vector<Buffer>& each) {
  const bool takes_lists = kind == Kind::allreduce || kind == Kind::reduce || kind == Kind::broadcast;
  PYCOLL_CHECK(takes_lists, name_of(kind), ": rank ", rank,
               " got a list, wanted one array: allreduce, reduce and broadcast take lists");
  PYCOLL_CHECK(!each.empty(), name_of(kind), ": rank ", rank, " got an empty list, wanted at least one array");
  for (const Buffer& array : each)
    PYCOLL_CHECK(array.dtype == each[0].dtype, name_of(kind), ": rank ", rank, " got a list of ",
                 name_of(each[0].dtype), " and ", name_of(array.dtype), " arrays, wanted one element type");
}

void check_pairs(Kind kind, int rank, const std::vector<Buffer>& in, const std::vector<Buffer>& out) {
  PYCOLL_CHECK(in.size() == out.size(), name_of(kind), ": rank ", rank, " got ", out.size(), " out arrays for ",
               in.size(), " arrays");
  for (size_t i = 0; i < in.size(); ++i)
    PYCOLL_CHECK(in[i].count == out[i].count && in[i].dtype == out[i].dtype, name_of(kind), ": rank ", rank,
                 " got an out array ", name_of(out[i].dtype), "[", out[i].count, "] for ", name_of(in[i].dtype), "[",
                 in[i].count, "]");
}

// Sets the call's device, on which all of its arrays must be. An empty array has no memory, but still names a device.
void set_device(Call& call, int rank, const Arrays& in, const Arrays& out) {
  const Buffer* first = nullptr;
  for (const Arrays* arrays : {&in, &out}) {
    for (const Buffer& array : arrays->each) {
      if (!first) first = &array;
      PYCOLL_CHECK(array.device == first->device, name_of(call.kind), ": rank ", rank, " got arrays in ",
                   name_of(first->device), " and in ", name_of(array.device), ", wanted all in one place");
    }
  }
  if (first) call.device = first->device;
}

}  // namespace

void set_arrays(Call& call, int rank, const Arrays& in, const Arrays& out) {
  const Kind kind = call.kind;
  set_device(call, rank, in, out);
  for (const Arrays* arrays : {&in, &out})
    if (arrays->list) check_list(kind, rank, arrays->each);
  PYCOLL_CHECK(!in.none() || !gives(kind, rank == call.root), name_of(kind), ": rank ", rank,
               " got no array, wanted one");
  PYCOLL_CHECK(!out.none() || !gets(kind, rank == call.root), name_of(kind), ": rank ", rank,
               " got no out array, wanted one", kind == Kind::scatter ? ": only the root knows the element type" : "");
  PYCOLL_CHECK(in.none() || out.none() || in.list == out.list, name_of(kind), ": rank ", rank, " got ",
               in.list ? "a list of arrays and one out array, wanted a list of out arrays"
                       : "one array and a list of out arrays, wanted one out array");
  if (in.list) {
    call.pieces_in.assign(in.each.begin(), in.each.end());
    if (out.none()) return;
    check_pairs(kind, rank, in.each, out.each);
    call.pieces_out = out.each;
    return;
  }
  if (!in.none()) call.in = in.each[0];
  if (out.none()) return;
  call.out = out.each[0];
  if (in.none()) call.in.dtype = call.out.dtype;
  PYCOLL_CHECK(call.in.dtype == call.out.dtype, name_of(kind), ": rank ", rank, " got ", name_of(call.in.dtype),
               " and an out array of ", name_of(call.out.dtype), ", wanted one element type");
}

}  // namespace pycoll

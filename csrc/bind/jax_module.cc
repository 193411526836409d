// _jax: the library that jaxlib's MPItrampoline loads in place of an MPI. It has the 15 functions that XLA calls, with
// MPItrampoline's types; jax_unused.txt lists the other names. Only MPI_Comm_split enters Python.
#include <pybind11/pybind11.h>
#include <sys/mman.h>
#include <unistd.h>

#include <atomic>
#include <cstring>
#include <utility>

#include "comm/communicator.h"
#include "comm/counts.h"

namespace py = pybind11;
using namespace pycoll;

namespace {

// The object that an MPI_Comm points to. XLA ignores what MPI_Comm_split returns, so a failed split raises at each use.
struct Group {
  Communicator* communicator = nullptr;
  int rank = 0;
  std::string failure = "split: jax_cpu_collectives_implementation is mpi, but MPITRAMPOLINE_LIB names no MPI";
};

Group world;
bool is_loaded = false;
py::handle split;  // It is never released, and neither are the groups: XLA's threads may outlive Python.
// The number of collectives since the last one of all ranks. Messages of a ppermute do not count, since some ranks may
// have none.
std::atomic<long> partial_calls{0};
thread_local std::string last_error;
thread_local Call permutation;  // XLA posts at most one receive and one send, and then waits for them.
thread_local Group* permuting = nullptr;

template <class Body>
int guarded(const Body& body) noexcept {
  try {
    body();
    return 0;
  } catch (const std::exception& error) {
    last_error = concat("pycoll: ", error.what());
    permutation = {}, permuting = nullptr;
    return 1;
  }
}

Communicator& communicator_of(const Group* group) {
  PYCOLL_CHECK_AS(Error, group->communicator, group->failure);
  return *group->communicator;
}

// XLA allocates its arrays anew for each call, and their page faults take longer than the collective. As in NumPy, long
// ones ask for huge pages. The advice stays with memory that malloc() keeps.
void advise_huge_pages(Buffer array) {
  constexpr size_t kLong = 4 << 20;
  if (array.bytes() < kLong) return;
  const size_t offset = reinterpret_cast<uintptr_t>(array.data) % size_t(getpagesize());
  madvise(array.data - offset, array.bytes() + offset, MADV_HUGEPAGE);
}

Buffer buffer_of(const Group* group, void* data, long count, long type) {
  PYCOLL_CHECK(count >= 0 && type >= 0 && type < kDTypes, "JAX: rank ", group->rank, " got a count of ", count,
               " and type ", type, ", wanted fewer than 2^31 elements, or bytes in a message, of a known type");
  const Buffer array{static_cast<std::byte*>(data), size_t(count), DType(type)};
  advise_huge_pages(array);
  return array;
}

Call call_of(Kind kind, ConstBuffer in, Buffer out, long op = long(ReduceOp::sum)) {
  PYCOLL_CHECK(op >= 0, name_of(kind), ": got an unknown operator from JAX, wanted sum, prod, min or max");
  Call call;
  call.kind = kind, call.in = in, call.out = out, call.op = ReduceOp(op);
  return call;
}

void run(const Group* group, Call call) {
  Communicator& communicator = communicator_of(group);
  set_counts(call, communicator.rank(), communicator.size(), {}, {});
  call.site = [] { return std::string("a computation of JAX"); };
  communicator.run(call);
}

void run_collective(const Group* group, Call call) {
  const bool has_all = communicator_of(group).size() == communicator_of(&world).size();
  partial_calls = has_all ? 0 : partial_calls + 1;
  run(group, std::move(call));
}

// Records one half of a ppermute. The first wait then makes one blocking call, which avoids the engine's thread.
void post(Group* group, Kind kind) {
  PYCOLL_CHECK(!permuting || (permuting == group && permutation.kind == Kind::recv && kind == Kind::send),
               "ppermute: rank ", group->rank, " got several destinations from JAX, wanted one");
  permutation.kind = std::exchange(permuting, group) ? Kind::sendrecv : kind;
}

}  // namespace

#pragma GCC visibility push(default)
extern "C" {

int mpiwrapper_version_major = 2, mpiwrapper_version_minor = 0, mpiwrapper_version_patch = 0;
int mpiabi_version_major = 2, mpiabi_version_minor = 10, mpiabi_version_patch = 0;
void mpiwrapper_export_fortran_constants_() {
  is_loaded = true;
}

void* MPIABI_COMM_WORLD = &world;
long MPIABI_SUCCESS = 0, MPIABI_SUM = long(ReduceOp::sum), MPIABI_PROD = long(ReduceOp::prod);
long MPIABI_MIN = long(ReduceOp::min), MPIABI_MAX = long(ReduceOp::max);
long MPIABI_BYTE = long(DType::u8), MPIABI_FLOAT = long(DType::f32), MPIABI_DOUBLE = long(DType::f64);
long MPIABI_C_COMPLEX = long(DType::c64), MPIABI_C_DOUBLE_COMPLEX = long(DType::c128);
long MPIABI_INT8_T = long(DType::i8), MPIABI_INT16_T = long(DType::i16), MPIABI_INT32_T = long(DType::i32);
long MPIABI_UINT8_T = long(DType::u8), MPIABI_UINT16_T = long(DType::u16), MPIABI_UINT32_T = long(DType::u32);
long MPIABI_INT64_T = long(DType::i64), MPIABI_UINT64_T = long(DType::u64);

int MPIABI_Init_thread(int*, char***, int wanted, int* provided) {
  return *provided = wanted, 0;
}
int MPIABI_Is_thread_main(int* flag) {
  return *flag = 1, 0;  // Any thread may call pycoll.
}
// pycoll closes its communicators at exit, once JAX's computations have ended.
int MPIABI_Finalize() {
  return 0;
}
int MPIABI_Comm_free(Group**) {
  return 0;
}
int MPIABI_Comm_rank(Group* group, int* rank) {
  return *rank = group->rank, 0;
}
int MPIABI_Comm_size(Group* group, int* size) {
  return *size = group->communicator ? group->communicator->size() : 1, 0;
}
int MPIABI_Error_string(int, char* text, int* length) {
  *length = int(last_error.copy(text, 1023));  // MPI_MAX_ERROR_STRING is 1024.
  return text[*length] = 0;
}

int MPIABI_Comm_split(Group*, int color, int key, Group** made) {
  Group& group = *(*made = new Group{nullptr, key});
  if (!split || !Py_IsInitialized()) return 1;
  const py::gil_scoped_acquire locked;
  try {
    py::object part = split(color, key, partial_calls.load());
    if (py::isinstance<py::str>(part))
      group.failure = part.cast<std::string>();
    else
      group.communicator = part.release().cast<Communicator*>();
  } catch (const std::exception& error) {
    group.failure = error.what();
  }
  return !group.communicator;
}

int MPIABI_Allreduce(void* x, void* y, int count, long type, long op, Group* group) {
  return guarded([&] {
    const Buffer in = buffer_of(group, x, count, type), out = buffer_of(group, y, count, type);
    run_collective(group, call_of(Kind::allreduce, in, out, op));
  });
}

int MPIABI_Allgather(void* x, int count, long type, void* y, int, long, Group* group) {
  return guarded([&] {
    const Buffer out = buffer_of(group, y, long(count) * communicator_of(group).size(), type);
    run_collective(group, call_of(Kind::allgather, buffer_of(group, x, count, type), out));
  });
}

int MPIABI_Reduce_scatter(void* x, void* y, const int* counts, long type, long op, Group* group) {
  return guarded([&] {
    const Buffer in = buffer_of(group, x, long(*counts) * communicator_of(group).size(), type);
    run_collective(group, call_of(Kind::reduce_scatter, in, buffer_of(group, y, *counts, type), op));
  });
}

// XLA calls this for each step of an all-to-all.
int MPIABI_Sendrecv(void* x, int count, long type, int to, int, void* y, int, long, int source, int, Group* group,
                    void*) {
  return guarded([&] {
    Call call = call_of(Kind::sendrecv, buffer_of(group, x, count, type), buffer_of(group, y, count, type));
    call.root = to, call.source = source;
    run_collective(group, std::move(call));
  });
}

int MPIABI_Irecv(void* y, int count, long type, int source, int, Group* group, void*) {
  return guarded([&] {
    post(group, Kind::recv);
    permutation.out = buffer_of(group, y, count, type), permutation.root = permutation.source = source;
  });
}

int MPIABI_Isend(void* x, int count, long type, int to, int, Group* group, void*) {
  return guarded([&] {
    post(group, Kind::send);
    permutation.in = buffer_of(group, x, count, type), permutation.root = to;
  });
}

int MPIABI_Wait(void*, void*) {
  if (!permuting) return 0;
  return guarded([] { run(std::exchange(permuting, nullptr), std::exchange(permutation, {})); });
}

}  // extern "C"
#pragma GCC visibility pop

PYBIND11_MODULE(_jax, m) {
  m.doc() = "A backend that runs JAX's collectives on pycoll.";
  m.def("is_loaded", [] { return is_loaded; });
  m.def("attach", [](py::object all, py::object function) {
    world.communicator = all.release().cast<Communicator*>();
    world.rank = world.communicator->rank();
    split = function.release();
  });
}

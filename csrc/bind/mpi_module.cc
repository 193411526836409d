// _mpi_openmpi, _mpi_mpich: the MPI transport for Python, compiled once for each ABI. Loaded after the MPI's library.
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <dlfcn.h>

#include <algorithm>
#include <cstring>
#include <numeric>
#include <thread>
#include <utility>

#include "bind/errors.h"
#include "core/interrupt.h"
#include "transport/mpi/mpi.h"
#include "transport/mpi/mpi_collectives.h"
#include "transport/mpi/mpi_link.h"
#include "transport/mpi/mpi_probe.h"
#include "transport/mpi/mpi_process.h"
#include "transport/mpi/mpi_request.h"

namespace py = pybind11;

namespace {

using namespace pycoll;

MPI_Comm comm_of(uintptr_t handle) {
  MPI_Comm comm;
  static_assert(sizeof comm <= sizeof handle);
  std::memcpy(&comm, &handle, sizeof comm);
  return comm;
}

uintptr_t handle_of(MPI_Comm comm) {
  uintptr_t handle = 0;
  std::memcpy(&handle, &comm, sizeof comm);
  return handle;
}

// Waits for a set-up request, at most `seconds`.
void complete(MPI_Request request, const char* what, double seconds, bool sleeps = false) {
  const py::gil_scoped_release unlocked;
  const Deadline deadline = Deadline::after(seconds);
  constexpr int kSpins = 50;  // The probe would otherwise time the scheduler and Python's lock.
  for (int done = 0, polls = 0;; polls = std::min(polls + 1, kSpins)) {
    PYCOLL_MPI(MPI_Test(&request, &done, MPI_STATUS_IGNORE));
    if (done) return;
    if (polls < kSpins && !sleeps) continue;
    sleeps ? rest(2e-3) : std::this_thread::yield();
    poll_interrupt();
    PYCOLL_CHECK_AS(Timeout, !deadline.passed(), what, " was not done by all ranks within ", seconds, " s");
  }
}

// Creates a link over a duplicate of the communicator, which only pycoll uses.
MpiLink* make_link(uintptr_t handle, double seconds, std::pair<double, double> silence) {
  auto* const made = new MPI_Comm;  // It stays if the wait raises, because MPI may still write to it.
  MPI_Request request;
  {
    const py::gil_scoped_release unlocked;  // MPI's main thread may call Python to copy an attribute.
    PYCOLL_MPI(MPI_Comm_idup(comm_of(handle), made, &request));
  }
  complete(request, "MPI_Comm_idup", seconds);
  const MPI_Comm copy = *made;
  delete made;
  return add_link(copy, {silence.first, silence.second});
}

// Probes the link's network, unless that has been done. All ranks of the link must call it.
void probe(MpiLink& link, const std::vector<int>& probers, double seconds) {
  if (link.network.has_value()) return;
  const ProbeResult found = probe_network(link.comm(), probers, [=](MPI_Request request, bool is_idle) {
    complete(request, "the bandwidth probe", seconds, is_idle);
  });
  link.network = int(found.network);
  link.rate = found.rate;
}

// True if all ranks of the communicator are ranks of the link.
bool covers(const MpiLink& link, uintptr_t handle) {
  MPI_Group own, other;
  int size = 0;
  PYCOLL_MPI(MPI_Comm_group(link.comm(), &own));
  PYCOLL_MPI(MPI_Comm_group(comm_of(handle), &other));
  PYCOLL_MPI(MPI_Group_size(other, &size));
  std::vector<int> ranks(size, 0), found(size, 0);
  std::iota(ranks.begin(), ranks.end(), 0);
  PYCOLL_MPI(MPI_Group_translate_ranks(other, size, ranks.data(), own, found.data()));
  PYCOLL_MPI(MPI_Group_free(&own));
  PYCOLL_MPI(MPI_Group_free(&other));
  return std::find(found.begin(), found.end(), MPI_UNDEFINED) == found.end();
}

uintptr_t create_group_in_time(uintptr_t handle, std::vector<int> ranks, int tag, double seconds) {
  const Deadline deadline = Deadline::after(seconds);
  return handle_of(create_group(comm_of(handle), std::move(ranks), tag, [&] {
    poll_interrupt();
    PYCOLL_CHECK_AS(Timeout, !deadline.passed(), "MPI_Comm_create_group was not done by all ranks within ", seconds,
                    " s");
  }));
}

py::tuple rank_and_size(uintptr_t handle) {
  int rank, size;
  PYCOLL_MPI(MPI_Comm_rank(comm_of(handle), &rank));
  PYCOLL_MPI(MPI_Comm_size(comm_of(handle), &size));
  return py::make_tuple(rank, size);
}

// Frees what create_group() made.
void release(uintptr_t handle) {
  int finalized = 0;
  MPI_Finalized(&finalized);
  MPI_Comm comm = comm_of(handle);
  if (!finalized) PYCOLL_MPI(MPI_Comm_free(&comm));
}

// Returns every rank's bytes, in rank order. Their lengths may differ.
std::vector<py::bytes> allgather(uintptr_t handle, const std::string& mine, double seconds) {
  struct Buffers {
    std::string mine, all;
    int count, total = 0;
    std::vector<int> counts, starts;
  };
  const MPI_Comm comm = comm_of(handle);
  int size = 0;
  PYCOLL_MPI(MPI_Comm_size(comm, &size));
  const size_t ranks = size_t(size);
  // These are leaked if a wait raises, because MPI may still write to them.
  auto* const b = new Buffers{mine, "", int(mine.size()), 0, std::vector<int>(ranks), std::vector<int>(ranks)};
  MPI_Request request;
  PYCOLL_MPI(MPI_Iallgather(&b->count, 1, MPI_INT, b->counts.data(), 1, MPI_INT, comm, &request));
  complete(request, "exchange of addresses", seconds);
  for (size_t i = 0; i < ranks; ++i) b->starts[i] = std::exchange(b->total, b->total + b->counts[i]);
  b->all.resize(size_t(b->total));
  PYCOLL_MPI(MPI_Iallgatherv(b->mine.data(), b->count, MPI_BYTE, b->all.data(), b->counts.data(), b->starts.data(),
                             MPI_BYTE, comm, &request));
  complete(request, "exchange of addresses", seconds);
  std::vector<py::bytes> parts;
  for (size_t i = 0; i < ranks; ++i) parts.emplace_back(b->all.substr(size_t(b->starts[i]), size_t(b->counts[i])));
  delete b;
  return parts;
}

// Whether this MPI claims to support CUDA memory. MPICH has Open MPI's function too, but aborts in it in version 3.4.
bool claims_devices() {
  constexpr int kCuda = 0;  // MPIX_GPU_SUPPORT_CUDA
  int is_supported = 0;
  if (const auto query = reinterpret_cast<int (*)(int, int*)>(dlsym(RTLD_DEFAULT, "MPIX_GPU_query_support")))
    return query(kCuda, &is_supported) == MPI_SUCCESS && is_supported;
  const auto query = reinterpret_cast<int (*)()>(dlsym(RTLD_DEFAULT, "MPIX_Query_cuda_support"));
  return query && query() == 1;
}

std::shared_ptr<Transport> transport(MpiLink& link, int rank, std::vector<Member> members,
                                     const std::vector<std::pair<int, uint32_t>>& addresses,
                                     const std::shared_ptr<Transport>& node, bool devices, int network, bool zero_copy,
                                     bool all_zero_copy) {
  std::vector<LinkAddress> all;
  for (const auto& [where, inbox] : addresses) all.push_back({where, inbox});
  const auto made = std::make_shared<MpiTransport>(link, rank, std::move(members), std::move(all),
                                                   std::shared_ptr<Peers>(node, &node->peers()),
                                                   MpiTransport::Mode{MpiNetwork(network), zero_copy, all_zero_copy});
  if (devices) made->state = DeviceMemory::State::claimed;
  return made;
}

std::shared_ptr<MpiCollectives> offload(MpiLink& link, Transport& transport, std::vector<int> ranks, uint32_t hash,
                                        bool zero_copy) {
  const auto made = std::make_shared<MpiCollectives>(link, std::move(ranks), hash, zero_copy);
  transport.offload = made;
  return made;
}

}  // namespace

PYBIND11_MODULE(PYCOLL_MODULE, m) {
  m.doc() = "MPI for pycoll: bootstrap and the message transport.";
  bind::translate_errors();
  py::module_::import("pycoll._core");  // registers Transport, Member and the error classes
  m.def("world", [] { return handle_of(MPI_COMM_WORLD); }, "Returns the handle of MPI_COMM_WORLD.");
  const auto unlocked = py::call_guard<py::gil_scoped_release>();
  py::class_<MpiState>(m, "State", py::module_local())
      .def_readonly("is_initialized", &MpiState::is_initialized)
      .def_readonly("is_finalized", &MpiState::is_finalized)
      .def_readonly("has_threads", &MpiState::has_threads)
      .def_readonly("may_call", &MpiState::may_call);
  py::class_<MpiCollectives, std::shared_ptr<MpiCollectives>>(m, "Collectives", py::module_local())
      .def("close", &MpiCollectives::close, py::arg("has_failed"), unlocked);
  m.def("state", &mpi_state);
  m.def("initialize", &initialize_mpi, unlocked);
  m.def("end_at_exit", &end_mpi_at_exit, py::arg("waits"), py::arg("seconds"), py::arg("warns"),
        py::arg("must_finalize"));
  m.def("end", &end_mpi, unlocked);
  m.def("create_group", &create_group_in_time, py::arg("handle"), py::arg("ranks"), py::arg("tag"), py::arg("seconds"),
        unlocked);
  m.def("release", &release, py::arg("handle"), unlocked);
  m.def("rank_and_size", &rank_and_size, py::arg("handle"));
  m.def("allgather", &allgather, py::arg("handle"), py::arg("mine"), py::arg("seconds"));

  // A link is never destroyed, because MPI still uses it during finalization.
  py::class_<MpiLink, std::unique_ptr<MpiLink, py::nodelete>>(m, "Link",
                                                              "The MPI state that the groups of a set of ranks share.")
      .def(py::init(&make_link), py::arg("handle"), py::arg("seconds"), py::arg("silence"))
      .def_property_readonly("handle", [](const MpiLink& link) { return handle_of(link.comm()); })
      .def_property_readonly("rank", &MpiLink::rank)
      .def_property_readonly("size", &MpiLink::size)
      .def_property_readonly("claims_devices", [](const MpiLink&) { return funneled(claims_devices); })
      .def_property_readonly("survives_deaths", [](const MpiLink&) { return funneled(survives_deaths); })
      .def_readwrite("network", &MpiLink::network)
      .def_readwrite("rate", &MpiLink::rate)
      .def_property_readonly("has_threads", &MpiLink::has_threads)
      .def("follow_contexts", [](const MpiLink&) { MpiLink::follow_contexts(); })
      .def("forbid_threads", &MpiLink::forbid_threads)
      .def(
          "group_tag", [](MpiLink& link, uint32_t hash) { return link.tags().group_tag(hash); }, py::arg("hash"))
      .def("probe", &probe, py::arg("probers"), py::arg("seconds"))
      .def("covers", &covers, py::arg("handle"))
      .def("new_inbox", &MpiLink::new_inbox)
      .def("drop_inbox", &MpiLink::drop_inbox, py::arg("inbox"))
      .def(
          "introduce", [](MpiLink& link, int rank, int pid, uint64_t started) { link.introduce(rank, {pid, started}); },
          py::arg("rank"), py::arg("pid"), py::arg("started"), unlocked)
      .def("transport", &transport, py::arg("rank"), py::arg("members"), py::arg("addresses"), py::arg("node"),
           py::arg("devices"), py::arg("network"), py::arg("zero_copy"), py::arg("all_zero_copy"))
      .def("offload", &offload, py::arg("transport"), py::arg("ranks"), py::arg("hash"), py::arg("zero_copy"));
}

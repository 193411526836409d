// An operation that Python has requested, with its arrays borrowed and its options parsed.
#pragma once
#include <pybind11/pybind11.h>

#include <optional>
#include <string_view>
#include <tuple>
#include <vector>

#include "bind/borrow.h"
#include "bind/py_work.h"
#include "comm/arrays.h"
#include "comm/communicator.h"
#include "comm/counts.h"
#include "core/memory_owner.h"

namespace pycoll::bind {

using Object = const py::object&;

// Keyword arguments as Python hands them over: a tuple of names or null, and as many values.
struct Keywords {
  PyObject* names;
  PyObject* const* values;
};

// Returns the object's Communicator, or null if it is none. pybind11's own cast looks the class up in a table, which
// takes a tenth of a short call.
inline Communicator* communicator_of(PyObject* self) {
  static auto* const owner = reinterpret_cast<PyTypeObject*>(py::type::of<Communicator>().ptr());
  if (!PyObject_TypeCheck(self, owner)) return nullptr;
  auto* const instance = reinterpret_cast<py::detail::instance*>(self);
  return instance->simple_layout ? static_cast<Communicator*>(instance->simple_value_holder[0]) : nullptr;
}

template <class... Arrays>
[[gnu::noinline]] std::shared_ptr<void> share_if_long(const Communicator& communicator, Call& call, Arrays&... arrays) {
  if (std::max(call.in.bytes(), call.out.bytes()) < kLeastOwnedBytes || communicator.transport() != "mpi")
    return nullptr;
  std::shared_ptr<void> owner = held_by_core(std::tuple(std::move(arrays)...));
  call.owner = owner;
  return owner;
}

// Gives the long arrays of a blocking call an owner that MPI can share, because MPI may go on using them after the call
// has failed. A short call pays only for one comparison.
template <class... Arrays>
[[gnu::always_inline]] inline std::shared_ptr<void> share_with_mpi(const Communicator& communicator, Call& call,
                                                                   Arrays&... arrays) {
  if (call.in.count + call.out.count < kLeastOwnedBytes / size_of(DType::c128)) return nullptr;
  return share_if_long(communicator, call, arrays...);
}

class PyCall {
 public:
  // `x` and `out` are each an array, a list of arrays, or None. _core.pyi names the options, and None selects an
  // option's default.
  PyCall(Communicator& communicator, Kind kind, Object x, Object out, const Keywords& options);
  // Wraps a fully prepared call on host arrays, which `borrowed` holds.
  PyCall(Communicator& communicator, Call&& call, std::vector<Borrowed> borrowed)
      : communicator_(communicator),
        name_(name_of(call.kind)),
        call_(std::move(call)),
        borrowed_(std::move(borrowed)) {}

  void run();
  // Starts the call asynchronously. The Work returns `result` when the operation is done.
  PyWork submit(Object result);

 private:
  void set(std::string_view option, Object value);
  Arrays borrow(Object x, Access access);
  std::shared_ptr<void> take_arrays(Object result);
  void follow_failed_call(std::shared_ptr<void> owner);

  Communicator& communicator_;
  const std::string_view name_;
  Call call_;
  std::optional<std::vector<size_t>> counts_, recv_counts_;
  std::vector<Borrowed> borrowed_;
  py::object feedback_;
};

}  // namespace pycoll::bind

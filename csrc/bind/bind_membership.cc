#include <pybind11/stl.h>

#include "bind/bind.h"
#include "membership/membership.h"

namespace pycoll::bind {
namespace py = pybind11;
namespace {

using elastic::Membership;

std::vector<py::bytes> allgather(Membership& self, const std::string& mine, double seconds) {
  std::vector<std::string> all;
  {
    const py::gil_scoped_release unlocked;
    all = self.allgather(mine, Deadline::after(seconds));
  }
  return {all.begin(), all.end()};
}

}  // namespace

void bind_membership(py::module_& m) {
  const auto unlocked = py::call_guard<py::gil_scoped_release>();
  py::class_<Membership, std::shared_ptr<Membership>>(m, "Membership",
                                                      "Tracks which of a transport's original ranks are still members.")
      .def(py::init<std::shared_ptr<Transport>>(), py::arg("transport"))
      .def_property_readonly("generation", &Membership::generation)
      .def_property_readonly("members", &Membership::members)
      .def_property_readonly("has_strays", &Membership::has_strays)
      .def_property_readonly("dropped", &Membership::dropped)
      .def(
          "agree",
          [](Membership& self, double seconds, double healing, bool optional) {
            self.agree(Deadline::after(seconds), healing, optional);
          },
          py::arg("seconds"), py::arg("healing"), py::arg("optional") = false, unlocked)
      .def("allgather", &allgather, py::arg("mine"), py::arg("seconds"))
      .def("leave", &Membership::leave, unlocked);
}

}  // namespace pycoll::bind

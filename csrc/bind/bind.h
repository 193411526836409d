// The binding functions, one per topic. module.cc calls them all.
#pragma once
#include <pybind11/pybind11.h>

namespace pycoll::bind {
void bind_transport(pybind11::module_& m);
void bind_tcp(pybind11::module_& m);
void bind_tls(pybind11::module_& m);
void bind_membership(pybind11::module_& m);
void bind_communicator(pybind11::module_& m);
// Binds Communicator._call, which all operations go through.
void bind_call(pybind11::handle communicator_class);
void bind_trace(pybind11::module_& m);
void bind_plain_call(pybind11::module_& m);
void bind_work(pybind11::module_& m);
void bind_device(pybind11::module_& m);
void bind_backup(pybind11::module_& m);
void bind_stream_mark(pybind11::module_& m);
void bind_low_rank(pybind11::module_& m);
void bind_payloads(pybind11::module_& m);
void bind_codec(pybind11::module_& m);
void bind_predict(pybind11::module_& m);
void bind_kernels(pybind11::module_& m);
}  // namespace pycoll::bind

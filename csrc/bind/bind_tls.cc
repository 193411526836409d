// TLS for Python's control connections.
#include <pybind11/stl.h>

#include "bind/bind.h"
#include "transport/tcp/socket/socket.h"

namespace pycoll::bind {
namespace py = pybind11;
namespace {

// Runs a TLS call, and raises OSError for a broken socket. Such calls never wait, and keep the GIL, which serializes a
// thread that writes with one that reads or closes.
template <class Call>
auto with_os_errors(Call call) {
  try {
    return call();
  } catch (const tcp::Socket::SocketError& broken) {
    errno = broken.error;
    PyErr_SetFromErrno(PyExc_OSError);
    throw py::error_already_set();
  }
}

iovec part_of(const py::buffer_info& bytes) {
  PYCOLL_CHECK(PyBuffer_IsContiguous(bytes.view(), 'C'), "Tls: got memory with gaps, wanted contiguous bytes");
  return {bytes.ptr, size_t(bytes.size * bytes.itemsize)};
}

std::optional<size_t> write_tls(tcp::Tls& tls, const py::buffer& from) {
  const py::buffer_info bytes = from.request();
  const iovec part = part_of(bytes);
  return with_os_errors([&] { return tls.write({&part, 1}); });
}

std::optional<size_t> read_tls(tcp::Tls& tls, const py::buffer& to) {
  const py::buffer_info bytes = to.request(true);
  const iovec part = part_of(bytes);
  return with_os_errors([&] { return tls.read({&part, 1}); });
}

using DerList = std::vector<std::string>;
using Ders = std::tuple<DerList, DerList, DerList, std::string>;

tcp::Credentials credentials_of(const Ders& given) {
  const auto& [chain, authorities, revocations, key] = given;
  return {{chain, authorities, revocations}, key};
}

}  // namespace

void bind_tls(py::module_& m) {
  using tcp::Tls, tcp::TlsContext;
  m.def("openssl_version", [](std::string preferred) {
    openssl::prefer(std::move(preferred));
    return std::string(openssl::library().OpenSSL_version(0));
  });
  m.def("verify_chain",
        [](const DerList& chain, const DerList& authorities, const DerList& revocations, const std::string& purpose) {
          const tcp::ChainError error = tcp::verify_chain({chain, authorities, revocations}, purpose);
          return std::pair(error.code, error.text);
        });
  py::class_<TlsContext, std::shared_ptr<TlsContext>>(m, "TlsContext")
      .def(py::init([](const Ders& given) { return std::make_shared<TlsContext>(credentials_of(given)); }))
      .def_static("of_key", [](const py::bytes& key) { return std::make_shared<TlsContext>(std::string(key)); })
      .def("load", [](TlsContext& self, const Ders& given) { self.load(credentials_of(given)); });
  py::class_<Tls>(m, "Tls")
      .def(py::init([](const TlsContext& context, const std::string& side, int fd, std::string head) {
        return std::make_unique<Tls>(context, side == "caller" ? Tls::Side::caller : Tls::Side::callee, fd,
                                     std::move(head));
      }))
      .def("shake_hands", [](Tls& self) { return with_os_errors([&] { return self.shake_hands(); }); })
      .def("write", &write_tls)
      .def("read_into", &read_tls)
      .def("detach", &Tls::detach)
      .def("certificate", [](const Tls& self) { return py::bytes(self.peer().certificate); })
      .def("failure", [](const Tls& self) { return std::pair(self.failure().reason, self.failure().sentence); });
}

}  // namespace pycoll::bind

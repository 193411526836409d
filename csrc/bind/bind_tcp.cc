#include <pybind11/stl.h>

#include <algorithm>

#include "bind/bind.h"
#include "transport/tcp/data/tcp.h"

namespace pycoll::bind {
namespace py = pybind11;
namespace {

// Waits until the link's data has arrived. A signal handler's exception ends the wait, and is only reported, as in
// __del__.
void linger_in_destructor(TcpLink& link) {
  const py::gil_scoped_acquire locked;
  const py::error_scope under_way;
  try {
    const py::gil_scoped_release unlocked;
    link.linger(true);
  } catch (const Interrupted&) {
    PyErr_WriteUnraisable(nullptr);
  } catch (py::error_already_set& error) {  // The handler ran while the wait was being logged.
    error.discard_as_unraisable("the end of a link");
  }
}

using Hosts = std::vector<std::string>;

std::shared_ptr<TcpLink> make_link(const std::string& key, int rank, int size, std::pair<double, double> silence,
                                   const Hosts& hosts, std::shared_ptr<tcp::TlsContext> tls) {
  tcp::Key bytes{};
  PYCOLL_CHECK(key.size() == bytes.size(), "TcpLink: got a key of ", key.size(), " bytes, wanted ", bytes.size());
  std::ranges::copy(std::as_bytes(std::span(key)), bytes.begin());
  return {new TcpLink(bytes, rank, size, {silence.first, silence.second}, hosts, std::move(tls)), [](TcpLink* last) {
            if (last->in_fork()) return;  // A fork has no thread to join.
            if (Py_IsInitialized() && PyGILState_GetThisThreadState()) linger_in_destructor(*last);
            std::optional<py::gil_scoped_release> unlocked;
            if (PyGILState_Check()) unlocked.emplace();
            TcpLink::retire(std::unique_ptr<TcpLink>(last));
          }};
}

using Addresses = std::vector<std::pair<std::string, uint16_t>>;
using PlaceTuple = std::tuple<std::string, Hosts, uint16_t, Hosts, Hosts, std::string, Addresses>;

void connect(TcpLink& link, const std::vector<PlaceTuple>& given, const std::vector<std::string>& interfaces,
             int first_new) {
  std::vector<tcp::Place> places;
  for (const auto& [name, hosts, port, rails, unbound, prefix, named] : given) {
    places.push_back({name, hosts, port, rails, unbound, prefix});
    for (const auto& [host, named_port] : named) places.back().named.emplace_back(host, named_port);
  }
  link.roster().connect(places, interfaces, first_new);
}

std::shared_ptr<Transport> transport(const std::shared_ptr<TcpLink>& link, int rank, std::vector<Member> members,
                                     const std::vector<std::pair<int, uint32_t>>& addresses,
                                     const std::shared_ptr<Transport>& node, bool crowded, double round_trip) {
  std::vector<LinkAddress> all;
  for (const auto& [where, inbox] : addresses) all.push_back({where, inbox});
  return std::make_shared<TcpTransport>(link, rank, std::move(members), std::move(all),
                                        std::shared_ptr<Peers>(node, &node->peers()), crowded, round_trip);
}

std::vector<py::bytes> certificates_of(TcpLink& link) {
  const std::vector<std::string> all = link.certificates().all();
  return {all.begin(), all.end()};
}

void pin(TcpLink& link, const std::map<int, std::pair<std::string, std::string>>& given) {
  std::map<int, tcp::PeerCertificate> announced;
  for (const auto& [rank, each] : given) announced[rank] = {each.first, each.second};
  link.certificates().pin(announced);
}

// The guard's daemon thread does not wait, and keeps the GIL, which it could not take back while Python exits.
std::vector<std::pair<int, py::bytes>> messages_of(TcpLink& link, double seconds) {
  std::optional<py::gil_scoped_release> unlocked;
  if (seconds > 0) unlocked.emplace();
  const auto all = link.certificates().take_messages(seconds);
  unlocked.reset();
  return {all.begin(), all.end()};
}

py::list refusals_of(TcpLink& link) {
  py::list all;
  for (const auto& [address, reason, sentence, certificate] : link.acceptor().take_refusals())
    all.append(py::make_tuple(address, reason, sentence, py::bytes(certificate)));
  return all;
}

// Makes a method of one of the link's parts a method of the link.
template <class Part, class Result, class... Arguments>
auto of_part(Part& (TcpLink::*part)(), Result (Part::*method)(Arguments...)) {
  return [=](TcpLink& link, Arguments... arguments) { return ((link.*part)().*method)(arguments...); };
}

void drop(TcpLink& link, uint32_t inbox) {
  link.serve(inbox, nullptr);
  link.drop(inbox);
}

}  // namespace

void bind_tcp(py::module_& m) {
  const auto unlocked = py::call_guard<py::gil_scoped_release>();
  m.def("own_hosts", &tcp::own_hosts, py::arg("interfaces"),
        "Returns this machine's addresses, the most promising first. `interfaces`, such as \"eth0,eth1\", restricts "
        "them to those interfaces; if it is empty, all are used.");
  py::class_<TcpLink, std::shared_ptr<TcpLink>>(
      m, "TcpLink", "The TCP endpoint and connections that the groups of a set of ranks share.")
      .def(py::init(&make_link), py::arg("key"), py::arg("rank"), py::arg("size"), py::arg("silence"), py::arg("hosts"),
           py::arg("tls") = py::none())
      .def_property_readonly("rank", &TcpLink::rank)
      .def_property_readonly("size", &TcpLink::size)
      .def_property_readonly("port", &TcpLink::port)
      .def_property_readonly("round_trip", &TcpLink::round_trip,
                             "The round-trip time to the farthest neighbour, in seconds.")
      .def("round_trip_to", &TcpLink::round_trip_to, py::arg("rank"))
      .def("ping", &TcpLink::ping)
      .def_property_readonly(
          "refused", [](TcpLink& link) { return link.acceptor().refused(); },
          "The number of connections and datagrams that failed to authenticate, or to do so in time.")
      .def_property_readonly("carried", &TcpLink::carried, "A number that changes while data move.")
      .def_property("lingers", &TcpLink::lingers, &TcpLink::set_lingers,
                    "Whether the link waits, before the process exits, until the data that it has sent have arrived.")
      .def("forbid_plaintext", &TcpLink::forbid_plaintext,
           "Forbids NCCL to carry the data of this link's groups between nodes.")
      .def("connect", &connect, py::arg("places"), py::arg("interfaces"), py::arg("first_new") = 0)
      .def("grow", of_part(&TcpLink::roster, &tcp::Roster::grow), py::arg("size"))
      .def("is_covered_by", of_part(&TcpLink::roster, &tcp::Roster::is_covered_by), py::arg("ranks"))
      .def("neighbours", of_part(&TcpLink::roster, &tcp::Roster::neighbours))
      .def("dismiss", of_part(&TcpLink::roster, &tcp::Roster::dismiss), py::arg("rank"))
      .def("give_up", &TcpLink::give_up, py::arg("rank"))
      .def("take_back", &TcpLink::take_back, py::arg("rank"))
      .def("await_joined", of_part(&TcpLink::roster, &tcp::Roster::await_joined), py::arg("seconds"), unlocked)
      .def("adopt", of_part(&TcpLink::acceptor, &tcp::Acceptor::adopt), py::arg("fd"))
      .def("certificates", &certificates_of)
      .def("certificate_changes", of_part(&TcpLink::certificates, &tcp::RankCertificates::changes))
      .def("pin", &pin, py::arg("announced"))
      .def("send_message", of_part(&TcpLink::certificates, &tcp::RankCertificates::send_message), py::arg("rank"),
           py::arg("message"))
      .def("take_messages", &messages_of, py::arg("seconds"))
      .def("expel", of_part(&TcpLink::certificates, &tcp::RankCertificates::expel), py::arg("rank"))
      .def("renew", of_part(&TcpLink::certificates, &tcp::RankCertificates::renew))
      .def("take_refusals", &refusals_of)
      .def("new_inbox", &TcpLink::new_inbox)
      .def("drop_inbox", &drop, py::arg("inbox"))
      .def(
          "introduce", [](TcpLink& link, int rank, int pid) { link.introduce(rank, {pid, 0}); }, py::arg("rank"),
          py::arg("pid"))
      .def("transport", &transport, py::arg("rank"), py::arg("members"), py::arg("addresses"), py::arg("node"),
           py::arg("crowded"), py::arg("round_trip"))
      .def(
          "linger",
          [](TcpLink& link) {
            if (!link.in_fork()) link.linger(true);
          },
          unlocked);
}

}  // namespace pycoll::bind

"""PYCOLL_PORT and PYCOLL_ADDRESS: all listeners of a machine's ranks behind one TCP port."""

import gc
import os
import signal
import socket
from contextlib import ExitStack, closing, suppress

import pytest
from support.launch import run_group
from support.waiting import Flags, is_stopped, until

import pycoll
from pycoll.runtime.control import server
from pycoll.runtime.control.connection import prefix_of
from pycoll.runtime.control.dial import dial
from pycoll.runtime.control.shared_port import share, shared_port
from pycoll.runtime.control.sockets import free_port
from pycoll.runtime.environment.ports import PortSettings, parse_ports
from pycoll.runtime.environment.settings import Settings
from pycoll.runtime.membership.join_server import JoinServer
from pycoll.runtime.security.key import Key

KEY = Key("ours", "given")


def one_port() -> PortSettings:
    port = free_port()
    return PortSettings(range(port, port + 1), "127.0.0.1")


def listener_of(ports: PortSettings, name: str) -> server.Listener:
    inner = shared_port(ports).inner(name)
    return server.Listener(inner, "monitor", KEY, lambda caller, *_: server.reply(caller, name.encode()))


def answer_at(address: str) -> bytes:
    with closing(dial([address], KEY, 30, once=True, caller=(1, 2))) as connection:
        connection.request("hello", b"", 30)
        return connection.receive(30)


def is_closed(connected: socket.socket) -> bool:
    with suppress(ConnectionResetError):
        return connected.recv(1) == b""
    return True


@pytest.mark.parametrize(
    ("ports", "address", "wanted"),
    [
        ("", "", None),
        ("5000 - 5009", "", PortSettings(range(5000, 5010))),
        ("", "node-7.lab", PortSettings(range(1), "node-7.lab")),
        ("", "10.0.0.1:80", PortSettings(range(80, 81), "10.0.0.1")),
        ("5000-5001", "[::1]:4000", PortSettings(range(5000, 5002), "::1", -1000)),
        ("5000", "2001:db8::5", PortSettings(range(5000, 5001), "2001:db8::5")),
    ],
)
def test_settings(ports: str, address: str, wanted: PortSettings | None) -> None:
    assert parse_ports(ports, address, "") == wanted


def test_wrong_settings() -> None:
    for ports in ("0", "65536", "9-8", "http", "1,2", "-1"):
        with pytest.raises(pycoll.InvalidArgument, match=f"PYCOLL_PORT is '{ports}', wanted"):
            parse_ports(ports, "", "")
    for address in (":80", "80", "a:0", "a:70000", "a:b", "0.0.0.0", "http://a", "a:65535"):
        with pytest.raises(pycoll.InvalidArgument, match=f"PYCOLL_ADDRESS is '{address}', wanted"):
            parse_ports("1-2", address, "")


def test_a_port_outlives_the_process_that_opened_it() -> None:
    ports, flags = one_port(), Flags()
    address = f"127.0.0.1:{ports.ports[0]}"

    def body(comm: pycoll.Communicator) -> None:
        for rank, name in enumerate(("", "second")):
            if comm.rank == rank:
                listener_of(ports, name)
            comm.barrier()
        assert (answer_at(address), answer_at(f"{address}/second")) == (b"", b"second")
        first = comm.broadcast_object(os.getpid())
        if comm.rank == 2:
            flags.wait(0, 1)
            os.kill(first, signal.SIGSTOP)
            until(lambda: is_stopped(first))
            assert {answer_at(f"{address}/second") for _ in range(10)} == {b"second"}
            os.kill(first, signal.SIGKILL)
            listener_of(ports, "third")
            assert (answer_at(f"{address}/second"), answer_at(f"{address}/third")) == (b"second", b"third")
        flags.set(comm.rank)
        flags.wait(2)

    run_group(3, body, killed={0})


def test_the_first_free_port_is_taken_and_none_of_another_program() -> None:
    def body(_: pycoll.Communicator) -> None:
        with socket.create_server(("", 0)) as other:
            taken = other.getsockname()[1]
            pycoll.runtime.control.shared_port._OPEN_TIMEOUT = 0
            with pytest.raises(pycoll.TransportError, match=f"cannot listen on port {taken}: Address already in use"):
                shared_port(PortSettings(range(taken, taken + 1)))
            shared = shared_port(PortSettings(range(taken, min(taken + 50, 65536)), "localhost", -1000))
            assert shared.local[1] > taken and shared.address("a") == f"localhost:{shared.local[1] - 1000}/a"

    run_group(1, body)


def test_a_newcomer_need_not_name_a_listener() -> None:
    def body(_: pycoll.Communicator) -> None:
        ports = one_port()
        with closing(JoinServer(Settings(key=KEY, ports=ports))) as member:
            assert member.address == f"127.0.0.1:{ports.ports[0]}/join0"
            with closing(dial([member.address.partition("/")[0]], KEY, 30)) as newcomer:
                newcomer.request("knock", b"", 30)
                until(lambda: member.poll() or member.waiting)

    run_group(1, body)


def test_strangers_are_closed_and_few_are_kept() -> None:
    def body(_: pycoll.Communicator) -> None:
        ports = one_port()
        place = "127.0.0.1", ports.ports[0]
        listener_of(ports, "a")
        server.PEER_TIMEOUT, server._MOST_SILENT = 1000, 4
        with ExitStack() as stack:
            callers = []
            for said in (
                b"GET / HTTP/1.1\r\n\r\n",
                prefix_of("unknown"),
                prefix_of("a") + b"garbage" * 10,
                *[b"py"] * 9,
            ):
                callers.append(stack.enter_context(socket.create_connection(place, 30)))
                callers[-1].sendall(said)
            assert all(map(is_closed, callers[:8]))
            assert answer_at(f"127.0.0.1:{place[1]}/a") == b"a"

    run_group(1, body)


def test_data_connections_are_passed_on_while_their_link_lives() -> None:
    class Link:
        def adopt(self, fd: int) -> None:
            adopted.append(socket.socket(fileno=fd))

    adopted: list[socket.socket] = []

    def body(_: pycoll.Communicator) -> None:
        link = Link()
        assert share(None, link.adopt) is None
        place = share(one_port(), link.adopt)
        with socket.create_connection((place.hosts[0], place.port), 30) as caller:
            caller.sendall(place.prefix[:9])
            caller.sendall(place.prefix[9:] + b"hello")
            until(lambda: adopted)[0].settimeout(30)
            assert adopted[0].recv(9) == b"hello"
        del link
        gc.collect()
        with socket.create_connection((place.hosts[0], place.port), 30) as caller:
            caller.sendall(place.prefix)
            assert is_closed(caller) and len(adopted) == 1

    run_group(1, body)

"""Parties behind an HTTP proxy."""

import os
import socket
from contextlib import closing

import numpy as np
import pytest
from support.company import company_parties, needs_proxy, proxy
from support.federations import NAMES, Deployment, simulated
from support.waiting import DEADLINE, Flags

from pycoll.runtime.control.proxy import Dialer, is_exempt
from pycoll.runtime.control.server import Listener
from pycoll.runtime.control.sockets import bind
from pycoll.runtime.control.tunnel import connect_request, read_response
from pycoll.runtime.security.key import Key
from pycoll.runtime.security.rank_guard import Sources, guard_of_caller


def without_names(host, *rest, resolve=socket.getaddrinfo, **options):
    """A resolver that leaves "localhost" to the proxy."""
    return resolve(host, *rest, **options | {"flags": socket.AI_NUMERICHOST})


@needs_proxy
def test_parties_train_and_reconnect_through_a_proxy(tmp_path):
    company_parties(tmp_path, server="member", **dict.fromkeys(NAMES, "client"))
    site, flags = Deployment(tmp_path, tmp_path, state=tmp_path / "state", host="127.0.0.1"), Flags()
    with proxy(tmp_path, site.port, "user:hunter2") as running, site:

        def behind_proxy():
            os.environ.update(running.env)
            socket.getaddrinfo = without_names

        site.address = f"localhost:{site.port}"
        site.serve(lambda _: (flags.set(0), flags.wait(1)))
        site.join(*NAMES, prepare=behind_proxy)
        flags.wait(0)
        site.signal("server")
        site.serve()
        np.testing.assert_allclose(site.finish(*NAMES).parameters, simulated(site.method, 3)[1], atol=1e-6)
        assert running.tunnels() >= 2 * len(NAMES)


@needs_proxy
def test_a_failing_proxy_is_explained_and_a_reachable_server_is_still_reached(tmp_path, monkeypatch, caplog):
    company_parties(tmp_path, server="member")
    key = Key("", "given", guard_of_caller("test", Sources(folder=tmp_path / "server")))
    monkeypatch.setattr(socket, "getaddrinfo", without_names)
    for name in ("https_proxy", "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    with (
        closing(Listener(bind("127.0.0.1"), "monitor", key, print)) as allowed,
        closing(Listener(bind("127.0.0.1"), "monitor", key, print)) as other,
        proxy(tmp_path, allowed.port, "user:hunter2") as running,
    ):

        def port_reached(host, server):
            with closing(Dialer(f"{host}:{server.port}", key).dial(DEADLINE)) as connection:
                return connection.socket.getpeername()[1]

        for login, server, cause in (
            ("http://", allowed, "407: .* password"),
            ("http://user:hunter/#@3@", allowed, "40[17]: .* password"),
            ("user:hunter%32@", other, "403: it does not allow CONNECT"),
        ):
            monkeypatch.setenv("HTTPS_PROXY", f"{login}127.0.0.1:{running.port}/")
            with pytest.raises(ConnectionError, match=f"proxy 127.0.0.1:{running.port}: HTTP {cause}") as raised:
                port_reached("localhost", server)
            assert port_reached("127.0.0.1", server) == server.port
            assert "NO_PROXY" in caplog.text and "hunter" not in caplog.text + str(raised.value)
        assert port_reached("127.0.0.1", allowed) == running.port
        monkeypatch.setenv("NO_PROXY", "127.0.0.0/8")
        assert port_reached("127.0.0.1", allowed) == allowed.port
        monkeypatch.setenv("https_proxy", f"ftp://user:hunter2@127.0.0.1:{running.port}")
        with pytest.raises(ConnectionError, match="the proxy in https_proxy: its URL is not supported"):
            port_reached("server.invalid", allowed)


def test_the_forms_of_no_proxy():
    for host, exempt, others in (
        (
            "fl.corp.test",
            "* corp.test .CORP.test *.corp.test fl.corp.test.:443",
            "orp.test corp.test:80 fl . 0.0.0.0/0",
        ),
        ("10.1.2.3", "10.1.2.3 10.0.0.0/8 10.1.2.3:443 10.*", "2.3 10.1.2.30 10.2.0.0/16 1.* ::/0"),
        ("fd00::1", "fd00:0::1 [fd00::1] [fd00::1]:443 fd00::/8", "::1 [fd00::1]:80"),
    ):
        assert all(is_exempt(host, "443", f"other, {entry},") for entry in exempt.split())
        assert not is_exempt(host, "443", others)


def test_connect_to_an_ipv6_address_with_a_response_in_pieces():
    assert connect_request("::1:443", b"") == b"CONNECT [::1]:443 HTTP/1.1\r\nHost: [::1]:443\r\n\r\n"
    (near, far), response = socket.socketpair(), bytearray()
    with near, far:
        for piece in (b"HT", b"TP/1.1 100 Continue\r\n\r\nHTTP/1.0 200 OK\r\n", b"Via: x\r\n\r", b"\n"):
            far.sendall(piece)
            assert read_response(near, response) == (piece == b"\n")

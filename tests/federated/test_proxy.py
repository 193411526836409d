"""Parties behind a proxy."""

import os
import random
import socket
import time
from contextlib import closing

import numpy as np
import pytest
from support.company import company_parties, needs_proxy, proxy
from support.federations import NAMES, Deployment, Waves, simulated
from support.proxies import any_proxy, proxy_context, serving
from support.waiting import DEADLINE, Flags

import pycoll
from pycoll import federated
from pycoll.runtime.control.proxy import Dialer, is_exempt
from pycoll.runtime.control.proxy_url import parse_proxy
from pycoll.runtime.control.server import Listener, reply
from pycoll.runtime.control.sockets import bind
from pycoll.runtime.security.key import Key
from pycoll.runtime.security.rank_guard import Sources, guard_of_caller

NAME = "fl.corp.test"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    company_parties(folder := tmp_path_factory.mktemp("keys"), server="member", **dict.fromkeys(NAMES, "client"))
    return folder


@pytest.fixture(scope="module")
def tls(folder):
    return proxy_context(folder)


@pytest.fixture(scope="module")
def key(folder):
    return Key("", "given", guard_of_caller("test", Sources(folder=folder / "server")))


@pytest.fixture
def echo(key):
    with closing(Listener(bind("127.0.0.1"), "monitor", key, lambda caller, _, body: reply(caller, body))) as listener:
        yield listener


@pytest.fixture(autouse=True)
def _isolated(monkeypatch, folder):
    """No name is looked up, and no proxy of this machine is called."""

    def resolve(host, *rest, real=socket.getaddrinfo, **options):
        return real("127.0.0.1" if host == NAME else host, *rest, **options | {"flags": socket.AI_NUMERICHOST})

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setenv("SSL_CERT_FILE", str(folder / "proxy.pem"))
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@needs_proxy
def test_parties_train_and_reconnect_through_tinyproxy(folder, tmp_path):
    site, flags = Deployment(folder, tmp_path, state=tmp_path / "state", host="127.0.0.1"), Flags()
    with proxy(tmp_path, site.port, "user:hunter2") as running, site:
        site.address = f"localhost:{site.port}"
        site.serve(lambda _: (flags.set(0), flags.wait(1)))
        site.join(*NAMES, prepare=lambda: os.environ.update(running.env))
        flags.wait(0)
        site.signal("server")
        site.serve()
        np.testing.assert_allclose(site.finish(*NAMES).parameters, simulated(site.method, 3)[1], atol=1e-6)
        assert running.tunnels() >= 2 * len(NAMES)


@needs_proxy
def test_the_refusals_of_tinyproxy_are_explained(echo, tmp_path, monkeypatch):
    with proxy(tmp_path, echo.port + 1, "user:hunter2") as running:
        for login, cause in ("", "407: .* password"), ("user:x@", "40[17]: .* password"), ("user:hunter%32@", "403"):
            monkeypatch.setenv("HTTPS_PROXY", f"{login}127.0.0.1:{running.port}/")
            with pytest.raises(pycoll.TransportError, match=f"proxy 127.0.0.1:{running.port}: HTTP {cause}"):
                Dialer(f"127.0.0.1:{echo.port}", echo.key).dial(DEADLINE)


@pytest.mark.parametrize(
    ("url", "host", "wanted"),
    [
        ("127.0.0.1:{}", NAME, ("http", b"", NAME)),
        (
            "HTTP://us%40er:%C3%A4%2F:%ff@127.0.0.1:{}/a?b",
            "bü.test",
            ("http", b"us@er:\xc3\xa4/:\xff", "xn--b-eha.test"),
        ),
        ("http://user@[::1]:{}", "[::1]", ("http", b"user:", "[::1]")),
        ("https://user:secret@127.0.0.1:{}", NAME, ("https", b"user:secret", NAME)),
        ("socks4://%C3%A4@127.0.0.1:{}", NAME, ("socks4", b"\xc3\xa4", "127.0.0.1")),
        ("socks4a://127.0.0.1:{}", NAME, ("socks4", b"", NAME)),
        ("socks5://user:%C3%A4%ff@127.0.0.1:{}", NAME, ("socks5", b"user:\xc3\xa4\xff", "127.0.0.1")),
        ("socks5h://user@127.0.0.1:{}", NAME, ("socks5", b"user:", NAME)),
        ("socks5h://[::1]:{}", "[::1]", ("socks5", b"", "::1")),
    ],
)
def test_data_pass_through_each_kind_of_proxy(url, host, wanted, tls, echo, monkeypatch):
    if "[" in url and not socket.has_dualstack_ipv6():
        pytest.skip("no IPv6")
    calls, data = [], random.Random(0).randbytes(900_000)
    with any_proxy(tls, calls.append, echo.port, "::1" if "[" in url else "127.0.0.1") as port:
        monkeypatch.setenv("ALL_PROXY", url.format(port))
        with closing(Dialer(f"{host}:{echo.port}", echo.key).dial(DEADLINE)) as connection:
            connection.request("relay", data, DEADLINE)
            assert connection.receive(DEADLINE) == data
    assert calls == [(*wanted[:2], f"{wanted[2]}:{echo.port}")]


@pytest.mark.parametrize(
    ("url", "error", "cause"),
    [
        ("ftp://user:hunter2@127.0.0.1:{port}", pycoll.InvalidArgument, "in ALL_PROXY is not supported"),
        ("http://user:hunter2@127.0.0.1:{port}", pycoll.TransportError, "proxy 127.0.0.1:.*HTTP 403"),
        ("socks5://user:hunter2@127.0.0.1:{port}", pycoll.TransportError, "proxy 127.0.0.1:.*not allowed"),
        ("socks5h://user:hunter2@127.0.0.1:{dead}", pycoll.Timeout, "proxy 127.0.0.1:"),
        ("https://user:hunter2@" + NAME + ":{port}", pycoll.Timeout, NAME),  # Its certificate has another name.
    ],
)
def test_a_party_never_goes_around_a_failing_proxy(url, error, cause, folder, tls, monkeypatch, caplog):
    calls = []
    with any_proxy(tls, calls.append) as port, bind("127.0.0.1") as dead, bind("127.0.0.1") as server:
        server.listen()
        server.setblocking(False)
        monkeypatch.setenv("ALL_PROXY", url.format(port=port, dead=dead.getsockname()[1]))
        monkeypatch.setenv("PYCOLL_PROXY_FALLBACK", "1")
        address, timeout = f"127.0.0.1:{server.getsockname()[1]}", 0.1 if error is pycoll.Timeout else DEADLINE
        with pytest.raises(error, match=f"{cause}.*only if NO_PROXY lists 127.0.0.1") as raised:
            federated.Federation(Waves(), deployment=federated.Party(address, folder / "a", timeout=timeout)).run(1)
        with pytest.raises(BlockingIOError):
            server.accept()
    assert "hunter" not in caplog.text + str(raised.value) and len(calls) == (error is pycoll.TransportError)
    assert "does not know: PYCOLL_PROXY_FALLBACK" in caplog.text


@pytest.mark.parametrize(
    ("scheme", "answer", "error", "cause"),
    [
        ("http", b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.0 407 hunter2\r\n\r\n", pycoll.TransportError, "407.*password"),
        ("http", b"HTTP/1.1 502 hunter2\r\n\r\n", ConnectionError, "502: it cannot reach the server"),
        ("http", b"hunter2\r\n", ConnectionError, "did not answer CONNECT in HTTP"),
        ("socks5", b"\5\2\1\1", pycoll.TransportError, "password"),
        ("socks5", b"\5\xff", pycoll.TransportError, "authentication"),
        ("socks5", b"\5\0\5\5\0", ConnectionError, "refused by destination"),
    ],
)
def test_only_a_refusal_is_final_and_no_answer_is_quoted(scheme, answer, error, cause, key, monkeypatch):
    with serving(trickling(answer, 0.001)) as port:
        monkeypatch.setenv("HTTPS_PROXY", f"{scheme}://user:hunter2@127.0.0.1:{port}")
        with pytest.raises(error, match=cause) as raised:
            Dialer(f"{NAME}:443", key).dial(DEADLINE)
    assert "hunter" not in str(raised.value)


@pytest.mark.parametrize(
    ("scheme", "answer"),
    [("http", b"HTTP/1.1 407 No\r\n\r\n"), ("https", b"\x16\3\3\0\x40" + bytes(64)), ("socks5", b"\5\0\5\2\0")],
)
def test_a_proxy_that_trickles_does_not_extend_the_deadline(scheme, answer, key, monkeypatch):
    """Each byte comes in time, and the whole answer would be another error."""
    with serving(trickling(answer, 0.04)) as port:
        monkeypatch.setenv("HTTPS_PROXY", f"{scheme}://127.0.0.1:{port}")
        with pytest.raises(ConnectionError, match=r"timed out|no response"):
            Dialer(f"{NAME}:443", key).dial(0.1)


def trickling(answer, pause):
    def attend(caller):
        for byte in answer:
            time.sleep(pause)
            caller.sendall(bytes([byte]))
        while caller.recv(1 << 16):
            pass

    return attend


def test_an_address_cannot_add_to_the_request(key, monkeypatch):
    monkeypatch.setenv("HTTPS_PROXY", "127.0.0.1")
    for host in ("a\r\nVia: b", "a\n", "a\0b", "a\u00a0b", "a..b", "a." * 200):
        with pytest.raises(pycoll.InvalidArgument, match="wanted the server's host:port"):
            Dialer(f"{host}:443", key)


def test_the_first_variable_that_is_not_empty_counts(tls, echo, monkeypatch):
    def port_reached():
        with closing(Dialer(f"{NAME}:{echo.port}", echo.key).dial(DEADLINE)) as connection:
            return connection.socket.getpeername()[1]

    names = ["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"]
    for name in [*names, "http_proxy"]:
        monkeypatch.setenv(name, "ftp://127.0.0.1")
    monkeypatch.setenv("no_proxy", "")
    monkeypatch.setenv("NO_PROXY", "corp.test")
    assert port_reached() == echo.port
    monkeypatch.setenv("no_proxy", "other.test")
    with any_proxy(tls, list, echo.port) as port:
        for name in names:
            monkeypatch.setenv(name, f"127.0.0.1:{port}")
            assert port_reached() == port
            monkeypatch.setenv(name, "")
    assert port_reached() == echo.port


def test_default_ports_and_unsupported_urls():
    urls = "p", "http://p:/path", "https://p", "socks4a://u@p", "socks5h://[fe80::1%25lo]"
    assert [parse_proxy(url).address for url in urls] == ["p:1080", "p:1080", "p:443", "p:1080", "[fe80::1%lo]:1080"]
    wrong = "ftp://p ftp://p:1 http:/p http:// p:0 p:65536 u:secret [::1 u:1/b@p:1 u:a@b#c@p socks5://localhost/socket"
    assert not [url for url in [*wrong.split(), "", "a b", f"socks5://u:{'x' * 256}@p"] if parse_proxy(url)]


def test_the_forms_of_no_proxy():
    for host, exempt, others in (
        (NAME, "* corp.test .CORP.test *.corp.test fl.corp.test.:443", "orp.test corp.test:80 fl . 0.0.0.0/0"),
        ("10.1.2.3", "10.1.2.3:443 10.0.0.0/8 10.0.0.0/255.0.0.0 0.0.0.0/0 10.*", "2.3 10.1.2.30 10.2.0.0/16 1.* ::/0"),
        ("fd00::1", "fd00:0::1 [fd00::1] [fd00::1]:443 fd00::/8", "::1 [fd00::1]:80"),
    ):
        assert all(is_exempt(host, 443, f"one;other, {entry},") for entry in exempt.split())
        assert not is_exempt(host, 443, others)

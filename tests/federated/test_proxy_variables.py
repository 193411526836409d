"""Proxy variables mean what they mean to curl, and no party goes around its proxy in silence."""

import os
import random
import shutil
import socket
from contextlib import ExitStack, closing, suppress

import pytest
from support.company import company_parties
from support.effort import QUICK
from support.federations import Waves
from support.launch import run_command
from support.proxies import any_proxy, proxy_context, serving
from support.waiting import DEADLINE

import pycoll
from pycoll import federated
from pycoll.runtime.control import proxy_url
from pycoll.runtime.control.proxy import Dialer
from pycoll.runtime.control.proxy_url import parse_proxy
from pycoll.runtime.control.server import Listener, reply
from pycoll.runtime.control.sockets import bind
from pycoll.runtime.security.key import Key
from pycoll.runtime.security.rank_guard import Sources, guard_of_caller

NAME = "fl.corp.test"
SCHEMES = ["", "http://", "HTTP://", "http:/", "https://", "socks://", "socks4://", "socks4a://", "socks5://"]
SCHEMES += ["socks5h://", "ftp://"]
LOGINS = ["", "", "user@", "user:@", "user:secret@", "us%40er:se%2Fc:ret@"]
PATHS = ["", "", "/", "/a/b", "/a@b", "?q=1", "#f"]
EXEMPTIONS = f"{NAME} corp.test .CORP.test corp.test. orp.test fl . 127.0.0.1 127.0.0.0/8 127.0.0.2/31 127.0.0.1/ 0.0.1"
EXEMPTIONS += " 127.0.0.0/8x 127.0.0.1/33 10.0.0.0/8 ::1 localhost"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    company_parties(folder := tmp_path_factory.mktemp("keys"), server="member", a="client")
    return folder


@pytest.fixture(scope="module")
def tls(folder):
    return proxy_context(folder)


@pytest.fixture(autouse=True)
def _isolated(monkeypatch, folder):
    """No name is looked up, and no proxy of this machine is called."""

    def resolve(host, *rest, real=socket.getaddrinfo, **options):
        return real("127.0.0.1" if host == NAME else host, *rest, **options | {"flags": socket.AI_NUMERICHOST})

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setenv("SSL_CERT_FILE", str(folder / "proxy.pem"))
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@pytest.fixture
def echo(folder):
    key = Key("", "given", guard_of_caller("test", Sources(folder=folder / "server")))
    with closing(Listener(bind("127.0.0.1"), "monitor", key, lambda caller, _, body: reply(caller, body))) as listener:
        yield listener


def drawn_variables(draw, ports):
    variables = {}
    for name, port in zip(("https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY", "http_proxy"), ports, strict=True):
        url = f"{draw.choice(SCHEMES)}{draw.choice(LOGINS)}127.0.0.1:{port}{draw.choice(PATHS)}"
        variables |= draw.choice([{}, {name: ""}, {name: url}])
    for name in ("no_proxy", "NO_PROXY"):
        entries = draw.choice([",", ", ", " ,,"]).join(draw.sample(EXEMPTIONS.split(), 2))
        variables |= draw.choices([{}, {name: ""}, {name: " "}, {name: "*"}, {name: entries}], [6, 4, 1, 1, 8])[0]
    return variables


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("curl"), reason="no curl")
def test_a_party_without_fallback_takes_the_way_of_curl(folder, tls, monkeypatch):
    calls, ways, draw, trusted = [], set(), random.Random(0), folder / "proxy.pem"
    with ExitStack() as stack:
        server = stack.enter_context(serving(lambda _: calls.append(("direct",))))
        ports = [stack.enter_context(any_proxy(tls, lambda call, n=n: calls.append((*call, n)))) for n in range(5)]
        for _ in range(50 if QUICK else 500):
            variables, address = drawn_variables(draw, ports), f"{draw.choice([NAME, '127.0.0.1'])}:{server}"
            curl = [shutil.which("curl"), "-qs", "--cacert", trusted, "--proxy-cacert", trusted, f"https://{address}"]
            run_command([*curl, "--resolve", f"{NAME}:{server}:127.0.0.1"], DEADLINE, env=variables)
            wanted, calls[:] = calls[:], []
            with monkeypatch.context() as patch, suppress(OSError, pycoll.Error):
                for name, value in variables.items():
                    patch.setenv(name, value)
                Dialer(address, Key("secret", "given"), falls_back=False).dial(DEADLINE)
            assert calls == wanted, (address, variables)
            ways.add(calls.pop()[0] if calls else "none")
    assert ways >= {"direct", "http", "https", "socks4", "socks5"}


@pytest.mark.parametrize("scheme", ["http", "https", "socks4", "socks4a", "socks5", "socks5h"])
def test_data_pass_through_each_kind_of_proxy(scheme, tls, echo, monkeypatch):
    calls, data = [], random.Random(0).randbytes(900_000)
    with any_proxy(tls, calls.append, echo.port) as port:
        monkeypatch.setenv("ALL_PROXY", f"{scheme}://user:secret@127.0.0.1:{port}")
        with closing(Dialer(f"{NAME}:{echo.port}", echo.key, falls_back=False).dial(DEADLINE)) as connection:
            connection.request("relay", data, DEADLINE)
            assert connection.receive(DEADLINE) == data
    assert [call[2] for call in calls] == [f"{'127.0.0.1' if scheme in ('socks4', 'socks5') else NAME}:{echo.port}"]


@pytest.mark.parametrize(
    ("url", "error", "cause"),
    [
        ("ftp://user:hunter2@127.0.0.1:{port}", pycoll.InvalidArgument, "in ALL_PROXY.* not supported"),
        ("http://127.0.0.1:99999", pycoll.InvalidArgument, "not supported"),
        ("http://user:hunter2@127.0.0.1:{port}", pycoll.TransportError, "HTTP 403"),
        ("socks5://user:hunter2@127.0.0.1:{port}", pycoll.TransportError, "SOCKS reply 2"),
        ("http://127.0.0.1:{dead}", pycoll.Timeout, "127.0.0.1:"),
        ("https://user:hunter2@" + NAME + ":{port}", pycoll.Timeout, NAME),  # Its certificate has another name.
    ],
)
def test_a_failing_proxy_is_a_warning_or_an_error(url, error, cause, folder, tls, echo, monkeypatch, caplog):
    calls, direct = [], []
    with any_proxy(tls, calls.append) as port, bind("127.0.0.1") as dead, serving(direct.append) as server:
        monkeypatch.setenv("ALL_PROXY", url.format(port=port, dead=dead.getsockname()[1]))
        Dialer(f"{NAME}:{echo.port}", echo.key).dial(DEADLINE).close()
        assert f"connected to {NAME}:{echo.port} directly" in caplog.text

        monkeypatch.setenv("PYCOLL_PROXY_FALLBACK", "0")
        party = federated.Party(f"{NAME}:{server}", folder / "a", timeout=0.1 if error is pycoll.Timeout else DEADLINE)
        with pytest.raises(error, match=cause) as raised:
            federated.Federation(Waves(), deployment=party).run(1)
    assert not direct and "PYCOLL_PROXY_FALLBACK" in str(raised.value)
    assert "hunter" not in caplog.text + str(raised.value) and bool(calls) == (error is pycoll.TransportError)


def test_loopback_goes_around_a_remote_proxy_only_with_a_warning(tls, echo, monkeypatch, caplog):
    with any_proxy(tls, list, echo.port) as port:
        monkeypatch.setenv("HTTPS_PROXY", f"{NAME}:{port}")
        for falls_back, reached in (False, port), (True, echo.port):
            with closing(Dialer(f"127.0.0.1:{echo.port}", echo.key, falls_back=falls_back).dial(DEADLINE)) as made:
                assert made.socket.getpeername()[1] == reached and ("directly" in caplog.text) == falls_back


def test_a_proxy_without_a_port_is_found_at_curls_and_then_at_the_released_one(tls, echo, monkeypatch, caplog):
    urls = "proxy", "http://proxy:/path", "https://proxy", "socks5h://proxy"
    assert [parse_proxy(url).ports for url in urls] == [(1080, 80), (1080, 80), (443,), (1080,)]
    monkeypatch.setenv("HTTPS_PROXY", "127.0.0.1")
    with any_proxy(tls, list, echo.port) as one, any_proxy(tls, list, echo.port) as other, bind("127.0.0.1") as dead:
        for ports, reached in ((one, other), one), ((dead.getsockname()[1], other), other):
            monkeypatch.setitem(proxy_url._DEFAULT_PORTS, "http", ports)
            with closing(Dialer(f"{NAME}:{echo.port}", echo.key).dial(DEADLINE)) as made:
                assert made.socket.getpeername()[1] == reached and ("add the port" in caplog.text) == (reached == other)


def test_passwords_need_no_encoding():
    for password in ("a/b", "1/b", "/#?@", "a:b"):
        url = parse_proxy(f"http://user:{password}@[::1]:3128/")
        assert (url.address(*url.ports), url.login) == ("[::1]:3128", f"user:{password}".encode())

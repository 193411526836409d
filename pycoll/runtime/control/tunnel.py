"""Asks a proxy for a tunnel, with python-socks or http.client."""

import base64
import http.client
import os
import socket
import time
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

from python_socks import ProxyError, ProxyType
from python_socks.sync import Proxy

from .dial import resolve
from .proxy_tls import through_tls
from .proxy_url import ProxyUrl, address_of

_LOGIN_ADVICE = "it wants a valid user name and password, as in SCHEME://USER:PASSWORD@HOST:PORT"
_ADVICE_BY_HTTP_STATUS = {
    401: _LOGIN_ADVICE,
    403: "it does not allow CONNECT to this host and port; many allow only port 443",
    407: _LOGIN_ADVICE,
}
_SOCKS_NOT_ALLOWED = 2  # a reply of SOCKS 5


class TunnelRefused(ConnectionError):
    """The proxy refuses the login or the server's address, and a retry would fail in the same way."""


def open_tunnel(proxy: ProxyUrl, host: str, port: int, deadline: float, connected: socket.socket) -> socket.socket:
    """Asks the proxy for a tunnel to host:port, and returns a socket that leads there.

    deadline: a time.monotonic() value. connected: a socket that is connected to the proxy.
    Raises OSError if the proxy refuses, fails or times out, and ValueError for a malformed address.
    """
    with ExitStack() as failure:
        if proxy.scheme == "https":
            connected = failure.enter_context(through_tls(connected, proxy.host, _seconds_until(deadline)))
        if proxy.scheme in ("socks4", "socks5"):  # The library's own lookup has no deadline.
            host = min(resolve(address_of(host, port), deadline), key=lambda each: ":" in each)
        with _DeadlineSocket(connected, deadline) as stream:
            (_connect_by_socks if proxy.scheme.startswith("socks") else _connect_by_http)(stream, proxy, host, port)
        connected.setblocking(False)
        failure.pop_all()
    return connected


def _connect_by_http(stream: socket.socket, proxy: ProxyUrl, host: str, port: int) -> None:
    """Sends an HTTP CONNECT, without python-socks, which assumes that the first packet holds the whole response.

    Errors leave out the proxy's own text, because it may quote the credentials.
    """
    headers = {"Host": (target := address_of(host, port))}
    if proxy.user or proxy.password:
        headers["Proxy-Authorization"] = "Basic " + base64.b64encode(proxy.user + b":" + proxy.password).decode()
    client = http.client.HTTPConnection(proxy.host, proxy.port)
    client.sock = stream
    try:
        client.request("CONNECT", target, headers=headers)
        with client.getresponse() as response:
            status = response.status
    except http.client.HTTPException:
        raise ConnectionError("it did not answer CONNECT in HTTP") from None
    if status in _ADVICE_BY_HTTP_STATUS:
        raise TunnelRefused(f"HTTP {status}: {_ADVICE_BY_HTTP_STATUS[status]}")
    if status // 100 != 2:
        raise ConnectionError(f"HTTP {status}: it {'cannot reach the server' if status >= 500 else 'refuses CONNECT'}")


def _connect_by_socks(stream: socket.socket, proxy: ProxyUrl, host: str, port: int) -> None:
    kind = ProxyType.SOCKS4 if proxy.scheme.startswith("socks4") else ProxyType.SOCKS5
    login = (_VerbatimLogin(proxy.user), _VerbatimLogin(proxy.password)) if proxy.user or proxy.password else ()
    connected = SimpleNamespace(connect=lambda **_: stream)  # in place of the previous proxy of a chain
    try:
        Proxy(kind, proxy.host, proxy.port, *login, rdns=True, forward=connected).connect(host, port)
    except ProxyError as error:
        # A failed login has no code.
        is_final = error.error_code == _SOCKS_NOT_ALLOWED or "authentication" in str(error)
        raise (TunnelRefused if is_final else ConnectionError)(f"SOCKS: {error}") from None
    except TimeoutError:  # The library's message names a timeout that does not apply.
        raise TimeoutError("timed out") from None


class _VerbatimLogin(bytes):
    """A user name or password that python-socks sends as it is. A str would have to be ASCII, and not empty."""

    def encode(self, _: str) -> bytes:
        return self

    def __bool__(self) -> bool:
        return True


class _DeadlineSocket(socket.socket):
    """A duplicate of a socket whose reads share one deadline. A plain timeout would restart with each byte."""

    def __init__(self, connected: socket.socket, deadline: float) -> None:
        seconds, self._deadline = _seconds_until(deadline), deadline
        super().__init__(fileno=os.dup(connected.fileno()))
        self.settimeout(seconds)

    def recv(self, *arguments: Any) -> bytes:
        self.settimeout(_seconds_until(self._deadline))
        return super().recv(*arguments)

    def recv_into(self, *arguments: Any, **options: Any) -> int:
        self.settimeout(_seconds_until(self._deadline))
        return super().recv_into(*arguments, **options)


def _seconds_until(deadline: float) -> float:
    if (seconds := deadline - time.monotonic()) <= 0:
        raise TimeoutError("timed out")
    return seconds

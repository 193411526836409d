"""Dials a server as curl would with the same proxy variables. TLS runs inside the tunnel, from end to end."""

from __future__ import annotations

import ipaddress
import os
import re
import socket
import time
from contextlib import ExitStack, suppress
from functools import partial

from ...base.logger import log
from ...errors import InvalidArgument, TransportError
from ..security.key import Key
from .connection import Connection, Denied
from .dial import dial
from .proxy_url import ProxyUrl, parse_proxy
from .sockets import is_loopback
from .socks import socks_connect
from .tunnel import TunnelRefused, http_connect

_LOGIN_BACKOFF = 60.0  # seconds before refused credentials are sent again, since failed logins can lock an account
_UNSUPPORTED = "its URL is not supported, wanted SCHEME://[USER:PASSWORD@]HOST:PORT with http, https, socks4 or socks5"
_NO_FALLBACK = "PYCOLL_PROXY_FALLBACK forbids a direct connection"


class Dialer:
    """Dials "host:port" through the proxy, if one applies. Raises InvalidArgument if there can be no way.

    falls_back: it dials directly, with a warning, where the proxy fails. Many environments name a proxy for downloads,
    and leave their own network out of NO_PROXY.
    """

    def __init__(self, address: str, key: Key, *, falls_back: bool = True) -> None:
        self._address, self._key, self._falls_back = address, key, falls_back
        (name, url), (host, _, port) = _variable("https_proxy", "all_proxy"), address.lower().rpartition(":")
        host, self._url = host.strip("[]").rstrip("."), parse_proxy(url)
        self._ports = list(self._url.ports) if self._url else []  # The one that has worked comes first.
        self._proxy = self._url.address(self._ports[0]) if self._url else f"in {name}"
        self._is_direct = not url or is_exempt(host, port, _variable("no_proxy")[1])
        self._login_refusal, self._next_login, self._has_warned = (0, ""), 0.0, False
        if self._is_direct:
            return
        if not (self._url or falls_back):
            raise InvalidArgument(f"Party: the proxy {self._proxy} cannot be used, and {_NO_FALLBACK}: {_UNSUPPORTED}")
        if falls_back and self._url and is_loopback(host) and not is_loopback(self._url.host):
            log.warning("connecting to %s directly, since the proxy %s has a loopback of its own", address, self._proxy)
            self._is_direct = True

    def dial(self, seconds: float) -> Connection:
        """One attempt. Raises Denied or TransportError if another would end alike, else OSError."""
        if self._is_direct:
            return dial([self._address], self._key, seconds, once=True)
        try:
            return self._through_proxy(seconds / 2 if self._falls_back else seconds)
        except OSError as error:
            why = f"through the proxy {self._proxy}: {error.strerror or error}"
            if self._falls_back:
                return self._without_proxy(error, why, seconds / 2)
            if isinstance(error, TunnelRefused) and error.status in (401, 403, 407):
                raise TransportError(f"Party: cannot connect to {self._address} {why}; {_NO_FALLBACK}") from None
            raise Denied(why) if isinstance(error, Denied) else ConnectionError(f"{why}; {_NO_FALLBACK}") from None

    def _through_proxy(self, seconds: float) -> Connection:
        if not (url := self._url):
            raise ConnectionError(_UNSUPPORTED)
        if time.monotonic() < self._next_login:
            raise TunnelRefused(*self._login_refusal)
        failures: dict[int, OSError] = {}
        for port in self._ports:
            share = seconds / len(self._ports)
            tunnel = partial(_open_tunnel, url, self._address, time.monotonic() + share)
            try:
                connection = dial([url.address(port)], self._key, share, once=True, tunnel=tunnel)
            except OSError as error:
                failures[port] = error.with_traceback(None)
                continue
            if failures and port != url.ports[0]:
                log.warning(
                    "found the proxy at %s, where curl would not look; add the port to its URL", url.address(port)
                )
            self._ports = [port, *(other for other in self._ports if other != port)]
            return connection
        # A port that has answered says more than one at which nothing listens.
        port, failure = max(failures.items(), key=lambda each: isinstance(each[1], (TunnelRefused, Denied)))
        self._proxy = url.address(port)
        if url.login and isinstance(failure, TunnelRefused) and failure.status in (401, 407):
            self._login_refusal, self._next_login = (failure.status, failure.said), time.monotonic() + _LOGIN_BACKOFF
        raise failure

    def _without_proxy(self, failure: OSError, why: str, seconds: float) -> Connection:
        until = time.monotonic() + seconds
        try:
            direct = dial([self._address], self._key, seconds, once=True)
        except OSError as error:
            kind = Denied if isinstance(failure, Denied) or isinstance(error, Denied) else ConnectionError
            raise kind(f"{why}; directly: {error.strerror or error}") from None
        if not isinstance(failure, TimeoutError):
            with suppress(OSError):  # The server may have started between the two attempts.
                tunnelled = self._through_proxy((until - time.monotonic()) / 2)
                direct.close()
                return tunnelled
        if not self._has_warned:
            advice = "add it to NO_PROXY, or forbid this with PYCOLL_PROXY_FALLBACK=0"
            log.warning("connected to %s directly; %s; %s", self._address, advice, why)
            self._has_warned = True
        return direct


def _open_tunnel(proxy: ProxyUrl, address: str, until: float, connected: socket.socket) -> socket.socket:
    with ExitStack() as failure:
        if proxy.scheme == "https":
            from .proxy_tls import through_tls  # It imports ssl.

            connected = failure.enter_context(through_tls(connected, proxy.host, until))
        if proxy.scheme.startswith("socks"):
            socks_connect(connected, proxy, address, until)
        else:
            http_connect(connected, address, proxy.login, until)
        connected.setblocking(False)
        failure.pop_all()
    return connected


def is_exempt(host: str, port: str, no_proxy: str) -> bool:
    """Whether the list has *, the host, a domain above it, or its network. An entry with a port is for that alone."""
    for entry in re.findall(r"[^\s,;]+", no_proxy.lower()):
        with_port = re.fullmatch(r"(\[.*\]|[^:]*):(\d+)", entry)
        if with_port and with_port[2] != port:
            continue
        pattern = (with_port[1] if with_port else entry).strip("[]")
        if pattern == "*" or _matches(host, pattern):
            return True
    return False


def _matches(host: str, pattern: str) -> bool:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return f".{host}".endswith("." + pattern.lstrip("*").strip("."))
    with suppress(ValueError):
        return address in ipaddress.ip_network(pattern, strict=False)
    if loose := re.fullmatch(r"([^/]+)/\+?(\d*)[^.]*", pattern):  # curl ignores what follows a prefix's length.
        with suppress(ValueError):
            return address in ipaddress.ip_network(loose[1] + f"/{loose[2]}" * bool(loose[2].strip("0")), strict=False)
    return pattern.endswith(".*") and host.startswith(pattern.rstrip(".*") + ".")


def _variable(*names: str) -> tuple[str, str]:
    """The name and value of the first that is not empty. Lower case wins."""
    spellings = (spelling for name in names for spelling in (name, name.upper()))
    return next(((name, os.environ[name]) for name in spellings if os.environ.get(name)), ("", ""))

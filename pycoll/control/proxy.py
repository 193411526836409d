"""Dials a server as HTTPS_PROXY and NO_PROXY say. TLS runs inside the tunnel, from end to end."""

from __future__ import annotations

import ipaddress
import os
import re
import time
from contextlib import suppress
from urllib.parse import unquote_to_bytes

from ..key import Key
from ..logger import log
from .connection import Connection, Denied
from .dial import dial
from .sockets import is_loopback
from .tunnel import TunnelRefused, connect_request

_URL = re.compile(
    r"(?:http://|(?!\w+://))(?:(?P<login>.*)@)?(?P<host>[\w.-]+|\[[\da-f:.]+\])(?::(?P<port>\d{1,5}))?/?", re.IGNORECASE
)
_LOGIN_BACKOFF = 60.0  # seconds before refused credentials are sent again, since failed logins can lock an account


class Dialer:
    """Dials "host:port" through the proxy, if one applies, and directly if that fails.

    Many environments name a proxy for downloads, and leave their own network out of NO_PROXY.
    """

    def __init__(self, address: str, key: Key) -> None:
        self._address, self._key = address, key
        url, (host, _, port) = _variable("https_proxy"), address.lower().rpartition(":")
        host, self._url = host.strip("[]").rstrip("."), _URL.fullmatch(url)
        self._proxy = f"{self._url['host']}:{self._url['port'] or 80}" if self._url else "in HTTPS_PROXY"
        is_out_of_reach = is_loopback(host) and not (self._url and is_loopback(self._url["host"].strip("[]")))
        self._is_direct = not url or is_out_of_reach or is_exempt(host, port, _variable("no_proxy"))
        self._login_status, self._next_login, self._has_warned = 0, 0.0, False

    def dial(self, seconds: float) -> Connection:
        """One attempt. Raises Denied if another would end alike, else OSError."""
        if self._is_direct:
            return dial([self._address], self._key, seconds, once=True)
        try:
            return self._through_proxy(seconds / 2)
        except OSError as error:
            return self._without_proxy(error, seconds / 2)

    def _through_proxy(self, seconds: float) -> Connection:
        if not self._url:
            raise ConnectionError("its URL is not supported, wanted http://[USER:PASSWORD@]HOST:PORT")
        if time.monotonic() < self._next_login:
            raise TunnelRefused(self._login_status)
        login = unquote_to_bytes(os.fsencode(self._url["login"] or ""))
        request = connect_request(self._address, login + b":" if login and b":" not in login else login)
        try:
            return dial([self._proxy], self._key, seconds, once=True, tunnel=request)
        except TunnelRefused as refusal:
            if login and refusal.status in (401, 407):
                self._login_status, self._next_login = refusal.status, time.monotonic() + _LOGIN_BACKOFF
            raise

    def _without_proxy(self, failure: OSError, seconds: float) -> Connection:
        why, until = f"through the proxy {self._proxy}: {failure.strerror or failure}", time.monotonic() + seconds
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
            log.warning("connected to %s directly, so consider adding it to NO_PROXY; %s", self._address, why)
            self._has_warned = True
        return direct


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
    return pattern.endswith(".*") and host.startswith(pattern.rstrip(".*") + ".")


def _variable(name: str) -> str:
    """Lower case wins, as in urllib."""
    return os.environ.get(name, os.environ.get(name.upper(), "")).strip()

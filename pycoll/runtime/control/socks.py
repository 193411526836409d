"""The client's side of SOCKS 4, 4a and 5 (RFC 1928 and 1929), after which a proxy relays bytes unchanged."""

from __future__ import annotations

import ipaddress
import socket
import struct
from contextlib import suppress

from .dial import resolve
from .proxy_url import ProxyUrl
from .tunnel import TunnelRefused, set_deadline

_CONNECT = 1
_NO_LOGIN, _PASSWORD = 0, 2  # methods of authentication
_IPV4, _NAME, _IPV6 = 1, 3, 4  # types of addresses
_GRANTED_4, _NOT_ALLOWED_5 = 90, 2  # replies
_MOST_BYTES = 255  # of a name or a password


def socks_connect(connected: socket.socket, proxy: ProxyUrl, address: str, until: float) -> None:
    """Returns once the tunnel to "host:port" is open. until: of time.monotonic(). Raises OSError and ValueError."""
    host, _, port = address.rpartition(":")
    if proxy.scheme in ("socks4", "socks5"):  # The other two leave names to the proxy.
        found = sorted(resolve(address, until), key=lambda each: ":" in each)
        host = found[0]
    target: ipaddress.IPv4Address | ipaddress.IPv6Address | bytes = host.strip("[]").encode("idna")
    with suppress(ValueError):
        target = ipaddress.ip_address(host.strip("[]"))
    user, _, password = proxy.login.partition(b":")

    def ask(request: bytes, count: int) -> bytes:
        set_deadline(connected, until)
        connected.sendall(request)
        reply = b""
        while len(reply) < count:
            set_deadline(connected, until)
            if not (more := connected.recv(count - len(reply))):
                raise ConnectionError("it closed the connection without answering SOCKS")
            reply += more
        return reply

    if proxy.scheme.startswith("socks4"):
        if isinstance(target, ipaddress.IPv6Address):
            raise ConnectionError(f"SOCKS 4 cannot reach {target}, wanted an IPv4 address")
        number, name = (b"\0\0\0\1", target + b"\0") if isinstance(target, bytes) else (target.packed, b"")
        version, code = ask(struct.pack("!BBH", 4, _CONNECT, int(port)) + number + user + b"\0" + name, 8)[:2]
        if (version, code) != (0, _GRANTED_4):
            raise TunnelRefused(502, f"SOCKS reply {code}") if version == 0 else ConnectionError("it is not SOCKS 4")
        return

    methods = bytes([_NO_LOGIN, _PASSWORD] if proxy.login else [_NO_LOGIN])
    version, method = ask(b"\5" + _counted(methods), 2)
    if version != 5:
        raise ConnectionError("it is not SOCKS 5")
    if method not in methods or (method == _PASSWORD and ask(b"\1" + _counted(user) + _counted(password), 2)[1]):
        raise TunnelRefused(407, "SOCKS login failed")
    if isinstance(target, bytes):
        where = bytes([_NAME]) + _counted(target)
    else:
        where = bytes([_IPV4 if target.version == 4 else _IPV6]) + target.packed
    _, code, _, kind = ask(bytes([5, _CONNECT, 0]) + where + struct.pack("!H", int(port)), 4)
    if code:
        raise TunnelRefused(403 if code == _NOT_ALLOWED_5 else 502, f"SOCKS reply {code}")
    ask(b"", (ask(b"", 1)[0] if kind == _NAME else 4 if kind == _IPV4 else 16) + 2)  # The proxy's address and port.


def _counted(field: bytes) -> bytes:
    if len(field) > _MOST_BYTES:
        raise ValueError(f"a name or password has {len(field)} bytes, wanted at most {_MOST_BYTES} for SOCKS")
    return bytes([len(field)]) + field

"""The client's side of HTTP's CONNECT, after which a proxy relays bytes unchanged."""

from __future__ import annotations

import base64
import re
import socket
import time

from .connection import Refused

_MOST_BYTES = 1 << 16  # of a response's header
_ADVICE = {
    401: "it does not accept the user name and password",
    403: "it does not allow CONNECT to this host and port; many allow only port 443",
    407: "it wants a valid user name and password, as in SCHEME://USER:PASSWORD@HOST:PORT",
}


class TunnelRefused(Refused):
    """The proxy's own text is left out, because it may quote the credentials.

    said: what a SOCKS proxy has answered; `status` is then the one of HTTP that means the same.
    """

    def __init__(self, status: int, said: str = "") -> None:
        advice = _ADVICE.get(status, "it cannot reach the server" if status >= 500 else "it refuses CONNECT")
        super().__init__(f"{said or f'HTTP {status}'}: {advice}")
        self.status, self.said = status, said


def http_connect(connected: socket.socket, address: str, credentials: bytes, until: float) -> None:
    """Returns once the tunnel is open. until: of time.monotonic(). Raises OSError and ValueError."""
    set_deadline(connected, until)
    connected.sendall(connect_request(address, credentials))
    response = bytearray()
    while not read_response(connected, response):
        set_deadline(connected, until)


def set_deadline(connected: socket.socket, until: float) -> None:
    """For the socket's next call. Raises TimeoutError if it has passed."""
    if (seconds := until - time.monotonic()) <= 0:
        raise TimeoutError("timed out")
    connected.settimeout(seconds)


def connect_request(address: str, credentials: bytes) -> bytes:
    """address: "host:port", which the proxy resolves. credentials: b"user:password", or b"". Raises ValueError."""
    host, _, port = address.rpartition(":")
    name = f"[{host.strip('[]')}]".encode() if ":" in host else host.encode("idna")
    target = b"%s:%d" % (name, int(port))
    login = b"Proxy-Authorization: Basic %s\r\n" % base64.b64encode(credentials) if credentials else b""
    return b"CONNECT %s HTTP/1.1\r\nHost: %s\r\n%s\r\n" % (target, target, login)


def read_response(readable: socket.socket, response: bytearray) -> bool:
    """Adds to `response`; true once the tunnel is open. Nothing follows the header, since the caller speaks first.

    Raises OSError.
    """
    if not (more := readable.recv(_MOST_BYTES)):
        raise ConnectionError("it closed the connection without answering CONNECT")
    response += more
    while header := re.match(rb"HTTP/1\.\d +(\d{3}).*?\n\r?\n", bytes(response), re.DOTALL):
        if (status := int(header[1])) >= 300:
            raise TunnelRefused(status)
        if status >= 200:
            return True
        del response[: header.end()]
    if len(response) > _MOST_BYTES or not b"HTTP/1.".startswith(response[:7]):
        raise ConnectionError("its response is not HTTP")
    return False

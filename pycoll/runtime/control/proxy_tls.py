"""TLS to an https:// proxy.

The C++ core's end-to-end TLS inside the tunnel needs a file descriptor, so a thread relays between the proxy's TLS
connection and a socket pair.
"""

import select
import socket
import ssl
from contextlib import ExitStack, suppress

from ...base.threads import start_thread

_CHUNK_BYTES = 1 << 16  # bytes
_STALL_TIMEOUT = 600.0  # seconds for which the proxy may accept none of the pending bytes
_WOULD_BLOCK = BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError


def through_tls(connected: socket.socket, host: str, seconds: float) -> socket.socket:
    """Starts TLS on a socket that is connected to the proxy, and returns a plain socket that is relayed through it.

    The caller closes both `connected` and the returned socket.

    host: the name that the proxy's certificate must have. The certificate must be from a CA that the system trusts.
    seconds: the timeout for the whole handshake.

    Raises OSError if the handshake fails, and TransportError if the relay thread cannot start.
    """
    with ExitStack() as failure:
        context, copy = ssl.create_default_context(), failure.enter_context(connected.dup())
        copy.settimeout(seconds)
        outer = failure.enter_context(context.wrap_socket(copy, server_hostname=host))
        near, far = map(failure.enter_context, socket.socketpair())
        start_thread("pycoll proxy", lambda: _relay(outer, far))
        failure.pop_all()
    return near


def _relay(outer: socket.socket, inner: socket.socket) -> None:
    """Copies bytes between two sockets until either ends.

    One thread serves both directions, because OpenSSL allows only one on a connection.
    """
    unsent = {outer: b"", inner: b""}
    with outer, inner, suppress(OSError):
        outer.setblocking(False)
        inner.setblocking(False)
        while True:
            has_moved = False
            for source, sink in (inner, outer), (outer, inner):
                with suppress(*_WOULD_BLOCK):
                    unsent[sink] = unsent[sink] or source.recv(_CHUNK_BYTES)
                    if not unsent[sink]:
                        return
                    unsent[sink], has_moved = _send_some(sink, unsent[sink]), True
            if has_moved:
                continue
            waiting = select.poll()
            for own, other in (inner, outer), (outer, inner):
                if events := select.POLLOUT * bool(unsent[own]) | select.POLLIN * (not unsent[other]):
                    waiting.register(own, events)
            if not waiting.poll(1e3 * _STALL_TIMEOUT) and unsent[outer]:
                return


def _send_some(sink: socket.socket, data: bytes) -> bytes:
    """Sends what the sink accepts and returns the rest.

    If the sink has closed, the data are dropped without an error, since its last bytes may still be waiting to be read.
    """
    try:
        return data[sink.send(data) :]
    except ConnectionError, ssl.SSLEOFError:
        return b""

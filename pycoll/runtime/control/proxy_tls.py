"""TLS to an https:// proxy. The core's own TLS needs a descriptor, so a thread relays to a socket pair."""

import select
import socket
import ssl
from contextlib import ExitStack, suppress

from ...base.threads import start_thread

_PIECE = 1 << 16  # bytes
_STALL = 600.0  # seconds for which the proxy may take nothing of what waits for it
_NOT_NOW = BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError


def through_tls(connected: socket.socket, host: str, seconds: float) -> socket.socket:
    """A socket whose bytes reach the proxy encrypted. The caller closes both. Raises OSError and TransportError.

    The proxy's certificate must be for `host`, and from a CA of the system. seconds: for the whole handshake.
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
    """Until either ends. One thread serves both directions, because OpenSSL allows no more on a connection."""
    unsent = {outer: b"", inner: b""}
    with outer, inner, suppress(OSError):
        outer.setblocking(False)
        inner.setblocking(False)
        while True:
            has_moved = False
            for source, sink in (inner, outer), (outer, inner):
                with suppress(*_NOT_NOW):
                    unsent[sink] = unsent[sink] or source.recv(_PIECE)
                    if not unsent[sink]:
                        return
                    unsent[sink], has_moved = _rest(sink, unsent[sink]), True
            if has_moved:
                continue
            waiting = select.poll()
            for own, other in (inner, outer), (outer, inner):
                if events := select.POLLOUT * bool(unsent[own]) | select.POLLIN * (not unsent[other]):
                    waiting.register(own, events)
            if not waiting.poll(1e3 * _STALL) and unsent[outer]:
                return


def _rest(sink: socket.socket, data: bytes) -> bytes:
    """What a send leaves. A sink that has ended drops all, since its last bytes may still be there to read."""
    try:
        return data[sink.send(data) :]
    except ConnectionError, ssl.SSLEOFError:
        return b""

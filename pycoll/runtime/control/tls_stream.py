"""A socket-like wrapper around the C++ core's TLS, which honours the underlying socket's timeout."""

import select
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ... import _core

_CHUNK_BYTES = 256 << 10  # the most bytes in one call into the core, which holds the GIL


class TlsFailed(ConnectionError):
    """A TLS failure. reason: one of the codes in csrc/transport/tcp/socket/tls.h."""

    def __init__(self, reason: str, sentence: str) -> None:
        super().__init__(sentence)
        self.reason = reason


class TlsStream:
    """A TLS session with the interface of a socket.

    side: "caller" or "callee". head: what has been read from the socket already. Methods raise OSError.
    """

    def __init__(self, connected: socket.socket, context: Any, side: str, head: bytes = b"") -> None:
        self._socket, self._tls = connected, _core.Tls(context, side, connected.fileno(), head)
        self.certificate, self.detach = self._tls.certificate, self._tls.detach

    def shake_hands(self) -> bool:
        """Advances the handshake without blocking, and returns True once it is complete."""
        return self._call_tls(self._tls.shake_hands)

    def read_into(self, view: memoryview) -> int | None:
        """Reads without blocking, and returns the number of bytes, or None if no data is available.

        A read that does not fill `view` has consumed all available data.
        """
        return self._call_tls(self._tls.read_into, view)

    def recv_into(self, view: memoryview) -> int:
        while (count := self.read_into(view[:_CHUNK_BYTES])) is None:
            self._wait(select.POLLIN)
        return count

    def recv(self, most: int) -> bytes:
        view = memoryview(bytearray(most))
        return bytes(view[: self.recv_into(view)])

    def send(self, data: bytes | memoryview) -> int:
        """Sends some bytes and returns their count. The next call must begin with the bytes that were not sent."""
        while (count := self._call_tls(self._tls.write, memoryview(data)[:_CHUNK_BYTES])) is None:
            self._wait(select.POLLOUT)
        return count

    def sendall(self, data: bytes | memoryview) -> None:
        rest = memoryview(data).cast("B")
        try:
            while rest:
                rest = rest[self.send(rest) :]
        except BaseException:
            with suppress(OSError):  # The next message would be taken for the rest of this one.
                self._socket.shutdown(socket.SHUT_WR)
            raise

    def _wait(self, event: int) -> None:
        if (seconds := self._socket.gettimeout()) == 0:
            raise BlockingIOError
        if (fd := self._socket.fileno()) < 0:
            raise ConnectionAbortedError("this end has closed the connection")
        waiting = select.poll()
        waiting.register(fd, event)
        if not waiting.poll(None if seconds is None else min(1e3 * seconds, 2**31 - 1)):
            raise TimeoutError("timed out")

    def _call_tls[T](self, call: Callable[..., T], *arguments: Any) -> T:
        try:
            return call(*arguments)
        except TimeoutError as error:
            # The kernel has ended the connection, and TLS repeats that error. Callers retry after a TimeoutError.
            raise ConnectionAbortedError(*error.args) from None
        except OSError:
            reason, sentence = self._tls.failure()
            if reason:
                raise TlsFailed(reason, sentence) from None
            raise

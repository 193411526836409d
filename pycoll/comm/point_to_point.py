"""Messages from one rank to another."""

from typing import Any, Literal, overload

from .. import _core
from .._core import Work
from ..errors import InvalidArgument
from .types import Array

ANY_SOURCE = -1  # in csrc/core/signature.h


class PointToPoint(_core.Communicator):
    """Provides send, recv and sendrecv. These calls and collectives never block each other."""

    @overload
    def send(
        self, x: Array, to: int, *, tag: int = 0, timeout: float | None = None, wait: Literal[True] = True
    ) -> Array: ...
    @overload
    def send(self, x: Array, to: int, *, tag: int = 0, timeout: float | None = None, wait: Literal[False]) -> Work: ...
    @_core.short_call
    def send(self, x: Array, to: int, *, tag: int = 0, timeout: float | None = None, wait: bool = True) -> Array | Work:
        """Sends `x` to rank `to`, which must call recv with the same element count, element type and tag."""
        return self._call("send", x, None, x, wait, root=to, tag=tag, timeout=timeout)

    @overload
    def recv(
        self, x: Array, source: int | None, *, tag: int = 0, timeout: float | None = None, wait: Literal[True] = True
    ) -> Array: ...
    @overload
    def recv(
        self, x: Array, source: int | None, *, tag: int = 0, timeout: float | None = None, wait: Literal[False]
    ) -> Work: ...
    @_core.short_call
    def recv(
        self, x: Array, source: int | None, *, tag: int = 0, timeout: float | None = None, wait: bool = True
    ) -> Array | Work:
        """Receives into `x` from rank `source`.

        Messages with the same source and tag arrive in order; messages with other tags wait for a matching recv.
        source: None receives from any rank. This requires wait=False; the returned Work identifies the sender.
        """
        if source is None and wait:
            raise InvalidArgument(
                f"recv: rank {self.rank} got no source, which requires wait=False so that the Work can report the "
                "sender"
            )
        if source == ANY_SOURCE:
            raise InvalidArgument(f"recv: rank {self.rank} named rank {source}, wanted 0 to {self.size - 1}, or None")
        root = ANY_SOURCE if source is None else source
        return self._call("recv", None, x, x, wait, root=root, tag=tag, timeout=timeout)

    @overload
    def sendrecv(
        self, x: Any, to: int, out: Array, source: int, *, timeout: float | None = None, wait: Literal[True] = True
    ) -> Array: ...
    @overload
    def sendrecv(
        self, x: Any, to: int, out: Array, source: int, *, timeout: float | None = None, wait: Literal[False]
    ) -> Work: ...
    @_core.short_call
    def sendrecv(
        self, x: Any, to: int, out: Array, source: int, *, timeout: float | None = None, wait: bool = True
    ) -> Array | Work:
        """Sends `x` to rank `to` and receives into `out` from rank `source`, both at once.

        With separate send and recv calls over a network, two ranks' arrays of more than 8 MiB may travel one after the
        other.
        """
        return self._call("sendrecv", x, out, out, wait, root=to, source=source, timeout=timeout)

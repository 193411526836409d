"""Point-to-point sends and receives of a process group."""

from collections.abc import Callable
from functools import partial
from typing import Any

from ..comm.internal import call as call_core
from ..comm.point_to_point import ANY_SOURCE
from ..errors import InvalidArgument
from . import profile
from .calls import Tensors
from .collectives import Collectives
from .staging import Staging, only
from .work import Work


class Messages(Collectives):
    """A mixin with send and recv. Messages from the same rank with the same tag arrive in the order sent."""

    def send(self, tensors: Tensors, dst: int, tag: int = 0) -> Work:
        x, staging = only("send", tensors), Staging("send", self._order)
        sent = staging.read(x)
        call = partial(call_core, self._comm, "send", sent, None, sent, False, root=dst, tag=tag, lenient=True)
        return self._begin("send", call, tensors, staging)

    def recv(self, tensors: Tensors, src: int, tag: int = 0) -> Work:
        if src == ANY_SOURCE:
            raise InvalidArgument(f"recv: rank {self._comm.rank} named rank {src}, wanted 0 to {self._comm.size - 1}")
        return self._receive("recv", tensors, src, tag)

    def recv_anysource(self, tensors: Tensors, tag: int = 0) -> Work:
        return self._receive("recvAnySource", tensors, ANY_SOURCE, tag)

    def _receive(self, name: str, tensors: Tensors, source: int, tag: int) -> Work:
        staging = Staging(name, self._order)
        out = staging.update(only(name, tensors))  # A shorter message leaves the rest as it is.
        call = partial(call_core, self._comm, "recv", None, out, out, False, root=source, tag=tag, lenient=True)
        return self._begin(name, call, tensors, staging)

    def _begin(self, name: str, call: Callable[[], Any], tensors: Tensors, staging: Staging) -> Work:
        mark = profile.enter(name, tensors) if profile.watched() else None
        work = Work([call()], tensors, staging)
        if mark is not None:
            profile.leave_with(work, mark)
        if self._coalesced is not None:
            self._coalesced.append(work)
        return work

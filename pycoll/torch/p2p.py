"""Messages between two ranks of a process group."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from .._core import call_plain
from ..comm import Communicator
from ..comm.point_to_point import ANY_SOURCE
from . import profile
from .calls import Tensors
from .plain import DROPPED, PlainCollectives, torch_caller
from .staging import Staging, only
from .work import InPlace, Work


class Messages(PlainCollectives):
    """send and recv. Messages of one rank and one tag arrive in the order sent."""

    _comm: Communicator

    def send(self, tensors: Tensors, dst: int, tag: int = 0) -> Work:
        if len(tensors) == 1 and (work := self._plain_message("send", tensors, tensors[0], None, dst, tag)):
            return work
        x, staging = only("send", tensors), Staging("send")
        call = partial(self._comm.send, staging.read(x), dst, tag=tag, wait=False)
        return self._begin("send", call, tensors, staging)

    def recv(self, tensors: Tensors, src: int, tag: int = 0) -> Work:
        named = len(tensors) == 1 and src not in (None, ANY_SOURCE)
        if named and (work := self._plain_message("recv", tensors, None, tensors[0], src, tag)):
            return work
        return self._receive("recv", tensors, src, tag)

    def recv_anysource(self, tensors: Tensors, tag: int = 0) -> Work:
        return self._receive("recvAnySource", tensors, None, tag)

    def _plain_message(self, operation: str, tensors: Tensors, x: Any, out: Any, peer: int, tag: int) -> Work | None:
        """dist.send and dist.recv call isend or irecv, which call the group, and then wait at once."""
        if self._coalesced is not None or profile.watched():
            return None
        blocking = torch_caller(3) == operation
        begun = call_plain(self._comm, operation, x, out, None, peer, tag, blocking)
        if begun is None:
            return None
        if not blocking:
            return InPlace(begun, tensors)
        if begun is not True:
            begun.wait()
        return DROPPED

    def _receive(self, name: str, tensors: Tensors, source: int | None, tag: int) -> Work:
        staging = Staging(name)
        call = partial(self._comm.recv, staging.write(only(name, tensors)), source, tag=tag, wait=False)
        return self._begin(name, call, tensors, staging)

    def _begin(self, name: str, call: Callable[[], Any], tensors: Tensors, staging: Staging) -> Work:
        mark = profile.enter(name, tensors) if profile.watched() else None
        work = Work([call()], tensors, staging)
        if mark is not None:
            profile.leave_with(work, mark)
        if self._coalesced is not None:
            self._coalesced.append(work)
        return work

"""Messages between two ranks of a process group."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from .._core import is_plain
from ..comm import Communicator
from ..comm.point_to_point import ANY_SOURCE
from . import profile
from .calls import Tensors
from .plain import DROPPED, PlainCollectives, torch_caller
from .staging import Staging, only
from .work import InPlace, Work


def _work_of(message: Any, tensors: Tensors) -> Work:
    """dist.send and dist.recv call isend or irecv, which call the group, and then wait at once.

    They are no blocking calls of the core, as those would hold up the messages of other threads.
    """
    if torch_caller(3) not in ("send", "recv"):
        return InPlace(message, tensors)
    message.wait()
    return DROPPED


class Messages(PlainCollectives):
    """send and recv. Messages of one rank and one tag arrive in the order sent."""

    _comm: Communicator

    def send(self, tensors: Tensors, dst: int, tag: int = 0) -> Work:
        if self._goes_in_place(tensors):
            return _work_of(self._comm._call("send", tensors[0], None, tensors[0], False, root=dst, tag=tag), tensors)
        x, staging = only("send", tensors), Staging("send")
        call = partial(self._comm.send, staging.read(x), dst, tag=tag, wait=False)
        return self._begin("send", call, tensors, staging)

    def recv(self, tensors: Tensors, src: int, tag: int = 0) -> Work:
        if self._goes_in_place(tensors) and src not in (None, ANY_SOURCE):
            return _work_of(self._comm._call("recv", None, tensors[0], tensors[0], False, root=src, tag=tag), tensors)
        return self._receive("recv", tensors, src, tag)

    def recv_anysource(self, tensors: Tensors, tag: int = 0) -> Work:
        return self._receive("recvAnySource", tensors, None, tag)

    def _goes_in_place(self, tensors: Tensors) -> bool:
        return len(tensors) == 1 and is_plain(tensors[0]) and self._coalesced is None and not profile.watched()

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

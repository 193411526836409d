"""Gives newcomers what they ask for, while training goes on: a copy of the state at one step, and the steps since.

They call at a port of each member's, and send requests over a Line, each a letter and a number. An answer is a message
and, behind it, bytes:

    request         message                                    bytes
    "a" 0           pickle of an Outline                       none
    "c" or "o", i   their checksum                             piece i of the tensors that are common, or others
    "s", i          pickle of Step i, or nothing               its share of the gradients, packed
"""

from __future__ import annotations

import pickle
import socket
import struct
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

import torch

from ... import _core
from ...arguments import wait_limit
from ...control.connection import Line, listen
from ...logger import log
from ...threads import start_thread
from ..staging import Staging
from .background_copy import BackgroundCopy
from .pieces import Pieces
from .step_log import StepLog

REQUEST, CHECKSUM = struct.Struct("!cQ"), struct.Struct("!Q")
Shapes = dict[str, tuple[tuple[int, ...], torch.dtype]]  # of tensors, by name


@dataclass(frozen=True)
class Image:
    """What things have at one step: their state without its tensors, and these, by names that begin with that of the
    thing, "model.0.weight". common: what all members have the same."""

    trees: dict[str, bytes]
    common: dict[str, torch.Tensor]
    others: dict[str, torch.Tensor]

    def outline(self) -> Outline:
        return Outline(self.trees, shapes_of(self.common), shapes_of(self.others))


@dataclass(frozen=True)
class Outline:
    """An Image without the contents of its tensors."""

    trees: dict[str, bytes]
    common: Shapes
    others: Shapes


def shapes_of(tensors: dict[str, torch.Tensor]) -> Shapes:
    return {name: (tuple(tensor.shape), tensor.dtype) for name, tensor in tensors.items()}


class StateSource:
    """Of one member, in threads of its own. Its address is where newcomers call.

    image: is copied. optimizer: the only one that changes what is common, if there is one. steps: its log.
    members: that have a source each.
    """

    def __init__(
        self,
        image: Image,
        optimizer: torch.optim.Optimizer | None,
        steps: StepLog | None,
        members: Sequence[int],
        host: str,
        secret: str,
        timeout: float,
    ) -> None:
        self.members, self._steps, self._outline = members, steps, image.outline()
        self._secret, self._timeout = secret, timeout
        self._common: BackgroundCopy | Pieces
        if optimizer and BackgroundCopy.takes(image.common.values()):
            self._common = BackgroundCopy(image.common.values(), optimizer)
        else:
            self._common = Pieces(Staging().copy(image.common).values())
        self._others = Pieces(Staging().copy(image.others).values())
        self._listener = listen()
        self.address = f"{host}:{self._listener.getsockname()[1]}"
        self._lines: list[Line] = []
        self._closed = threading.Event()
        start_thread("StateSource", self._listen)

    def close(self) -> None:
        """Ends all connections, and forgets the state."""
        self._closed.set()
        if self._steps is not None:
            self._steps.close()
        if isinstance(self._common, BackgroundCopy):
            self._common.close()
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # which wakes the thread
        self._listener.close()
        for line in self._lines:
            with suppress(OSError):
                line.socket.shutdown(socket.SHUT_RDWR)

    def _listen(self) -> None:
        while not self._closed.is_set():
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            line = Line(connection, self._secret)
            self._lines.append(line)
            start_thread("StateSource of a newcomer", partial(self._serve, line))

    def _serve(self, line: Line) -> None:
        with line.socket:
            try:
                line.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                line.socket.settimeout(wait_limit(self._timeout))
                until = time.monotonic() + self._timeout
                while not line.is_greeted():
                    if not line.fill() or time.monotonic() > until:
                        return
                while True:
                    kind, number = REQUEST.unpack(line.receive(self._timeout))
                    self._answer(line, kind, number)
            except ConnectionResetError:
                return
            except (OSError, ValueError, LookupError, struct.error) as strange:
                if not self._closed.is_set():
                    log.info("a newcomer's connection to %s has ended: %s", self.address, strange)

    def _answer(self, line: Line, kind: bytes, number: int) -> None:
        """Raises LookupError for what there is not."""
        if kind == b"a":
            line.send(pickle.dumps(self._outline), self._timeout)
        elif kind == b"s":
            if self._steps is None:
                raise LookupError("there is no log")
            step = self._steps.step(number)
            line.send(pickle.dumps(replace(step, share=[])) if step else b"", self._timeout)
            for part in step.share if step else ():
                line.socket.sendall(part.data)
        else:
            content = {b"c": self._common, b"o": self._others}[kind].read(number)
            line.send(CHECKSUM.pack(_core.checksum(content)), self._timeout)
            line.socket.sendall(content.data)

"""What a newcomer does before it is let in: it fetches the state from all members at once, and takes the steps that
they have taken since."""

import json
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial

import numpy as np
import torch

from ...base.threads import start_thread
from ...runtime.control.connection import Connection
from ...runtime.control.dial import dial
from ...runtime.messages.unpickling import unpickle
from ...runtime.security.key import Key
from ..state_tree import parameters_of
from .pieces import BYTES, Pieces
from .state_source import Image
from .step_log import share_of, take_step, unpack

_AHEAD = 2  # requests to a member that are not answered yet, so that its link does not rest
_LATE = 4.0  # times what a piece took here: who has waited so long asks for another member's piece as well
# Seconds without a byte after which a member counts as gone: for the state, and for steps, which all may wait for.
_SILENCE, _STEP_SILENCE = 10.0, 2.0
_DTYPES = {str(each): each for each in vars(torch).values() if type(each) is torch.dtype}


class StateFetch:
    """From the StateSources at `addresses`, in the order of the members.

    Its methods raise OSError where a member has gone that is needed.
    """

    def __init__(self, addresses: Sequence[str], key: Key) -> None:
        self._addresses, self._key = addresses, key
        self.steps = 0  # taken, of those in the log
        self._connections: list[Connection] = []

    def image(self) -> Image:
        """The state as it was at one step."""
        with closing(self._call(source := self._first_source())) as first:
            first.request("outline", b"", _SILENCE)
            things, *shapes = json.loads(first.receive(_SILENCE))
            trees = {what: first.receive(_SILENCE) for what in things}
        common, others = map(_empty, shapes)
        _Download(self._call, "common", Pieces(common.values())).run(self._addresses)
        _Download(self._call, "other", Pieces(others.values())).run([source])
        return Image(trees, common, others)

    def _first_source(self) -> str:
        """The first member that can be called: some may only be able to call out."""
        for address in self._addresses[:-1]:
            with suppress(OSError), closing(self._call(address, _STEP_SILENCE)):
                return address
        return self._addresses[-1]

    def follow(self, optimizer: torch.optim.Optimizer) -> None:
        """Takes the steps that the members have taken since, until there are no more. Raises OSError also where they
        have given up their log."""
        self._connections = self._connections or [self._call(address, _STEP_SILENCE) for address in self._addresses]
        while self._take_step(optimizer):
            self.steps += 1

    def _take_step(self, optimizer: torch.optim.Optimizer) -> bool:
        """False if not all members have taken it yet."""
        for connection in self._connections:
            connection.request("step", b"%d" % self.steps, _STEP_SILENCE)
        taken, gradients = True, None
        for rank, connection in enumerate(self._connections):
            if not (text := connection.receive(_STEP_SILENCE)):
                taken = False
                continue
            (has, lengths), options = json.loads(text), connection.receive(_STEP_SILENCE)
            if gradients is None:
                gradients = [_like(p) if it else None for p, it in zip(parameters_of(optimizer), has, strict=True)]
            given = [gradient for gradient in gradients if gradient is not None]
            for part, length in zip(share_of(given, rank, len(self._connections)), lengths, strict=True):
                packed = np.empty(length, np.uint8)
                connection.receive_into(packed.data, _STEP_SILENCE)
                unpack(packed, part)
        if taken and gradients is not None:
            take_step(optimizer, unpickle(options), gradients)
        return taken

    def close(self) -> None:
        for connection in self._connections:
            connection.close()
        self._connections = []

    def _call(self, address: str, silence: float = _SILENCE) -> Connection:
        first, *fallbacks = address.split(",")
        return dial([first], self._key, silence, once=True, fallbacks=fallbacks)


class _Download:
    """Of pieces that several members have, each from whoever is free."""

    def __init__(self, call: Callable[[str], Connection], request: str, pieces: Pieces) -> None:
        self._call, self._request, self._pieces = call, request, pieces
        self._wanted = deque(range(len(pieces)))
        self._lacking = set(self._wanted)
        self._change = threading.Condition()
        self._callers = 0
        self._connections: list[Connection] = []
        self._why: Exception | None = None

    def run(self, addresses: Sequence[str]) -> None:
        """Returns once all are there. Raises OSError if nobody is left to ask."""
        self._callers = len(addresses)
        for address in addresses if self._lacking else ():
            start_thread(f"StateFetch from {address}", partial(self._work, address))
        with self._change:  # it ends, as each caller gives up on a member that is silent
            self._change.wait_for(lambda: not self._lacking or not self._callers)
            if self._lacking:
                raise ConnectionError(f"no remaining member has the state: {self._why}")
            for connection in self._connections:  # some may still be at a piece that has come from another member
                with suppress(OSError):
                    connection.socket.shutdown(socket.SHUT_RDWR)

    def _work(self, address: str) -> None:
        asked: deque[int] = deque()
        try:
            connection = self._call(address)
            with self._change:
                self._connections.append(connection)
            with closing(connection):
                self._receive_all(connection, asked)
        except (OSError, ValueError) as error:
            self._why = error
        finally:
            with self._change:
                self._wanted += asked
                self._callers -= 1
                self._change.notify_all()

    def _receive_all(self, connection: Connection, asked: deque[int]) -> None:
        """Until there is nothing more to ask for."""
        memory, patience = np.empty(BYTES, np.uint8), 1.0
        while True:
            while len(asked) < _AHEAD and (number := self._next(asked, 0 if asked else patience)) >= 0:
                connection.request(self._request, b"%d" % number, _SILENCE)
                asked.append(number)
            if not asked:
                return
            began, number = time.monotonic(), asked[0]
            content = memory[: self._pieces.bytes_at(number)]
            connection.receive_into(content.data, _SILENCE)
            asked.popleft()
            patience = _LATE * (time.monotonic() - began)
            with self._change:
                if number in self._lacking:  # else it is in use already
                    self._pieces.write(number, content)
                    self._lacking.remove(number)
                    self._change.notify_all()

    def _next(self, asked: deque[int], patience: float) -> int:
        """A piece to ask for; -1 if there is none now. With patience it waits for one, and then takes one that another
        member is late with."""
        with self._change:
            if patience:
                self._change.wait_for(lambda: self._wanted or not self._lacking, patience)
            if self._wanted:
                return self._wanted.popleft()
            return min(self._lacking.difference(asked), default=-1) if patience else -1


def _empty(shapes: dict[str, tuple[list[int], str]]) -> dict[str, torch.Tensor]:
    return {name: torch.empty(shape, dtype=_DTYPES[dtype]) for name, (shape, dtype) in shapes.items()}


def _like(parameter: torch.Tensor) -> torch.Tensor:
    """Contiguous, in host memory."""
    return torch.empty(parameter.shape, dtype=parameter.dtype)

"""Fetches the training state from all members in parallel, and replays the optimizer steps that they took since.

A joining process (newcomer) does this before it is admitted.
"""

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

_PIPELINE_DEPTH = 2  # outstanding requests per member, so that its link is never idle
# A thread that is idle for this many times the duration of its last piece also requests another member's piece.
_HEDGE_FACTOR = 4.0
# Seconds without a byte after which a member counts as lost: while fetching the state, and while fetching steps, for
# which the whole job may be waiting.
_IDLE_TIMEOUT, _STEP_IDLE_TIMEOUT = 10.0, 2.0
_DTYPES = {str(each): each for each in vars(torch).values() if type(each) is torch.dtype}


class StateFetch:
    """A joining process's client for downloading the training state from the members' StateSource servers.

    `addresses` are in the order of the members' ranks. Methods raise OSError if a member that they need is lost.
    """

    def __init__(self, addresses: Sequence[str], key: Key) -> None:
        self._addresses, self._key = addresses, key
        self.steps = 0  # logged steps that have been replayed
        self._connections: list[Connection] = []

    def image(self) -> Image:
        """Downloads and returns the copy of the training state that the members made at one step."""
        with closing(self._connect(source := self._first_reachable_address())) as first:
            first.request("outline", b"", _IDLE_TIMEOUT)
            names, *shapes = json.loads(first.receive(_IDLE_TIMEOUT))
            trees = {name: first.receive(_IDLE_TIMEOUT) for name in names}
        common, others = map(_allocate_tensors, shapes)
        _Download(self._connect, "common", Pieces(common.values())).run(self._addresses)
        _Download(self._connect, "other", Pieces(others.values())).run([source])
        return Image(trees, common, others)

    def _first_reachable_address(self) -> str:
        """Returns the address of the first reachable member. Some members may only be able to make outgoing
        connections."""
        for address in self._addresses[:-1]:
            with suppress(OSError), closing(self._connect(address, _STEP_IDLE_TIMEOUT)):
                return address
        return self._addresses[-1]

    def follow(self, optimizer: torch.optim.Optimizer) -> None:
        """Replays the members' logged steps on `optimizer` until it has caught up with them.

        Raises OSError if the members have discarded their log.
        """
        self._connections = self._connections or [
            self._connect(address, _STEP_IDLE_TIMEOUT) for address in self._addresses
        ]
        while self._replay_step(optimizer):
            self.steps += 1

    def _replay_step(self, optimizer: torch.optim.Optimizer) -> bool:
        """Replays the next step. Returns False if not all members have taken it yet."""
        for connection in self._connections:
            connection.request("step", b"%d" % self.steps, _STEP_IDLE_TIMEOUT)
        taken, gradients = True, None
        for rank, connection in enumerate(self._connections):
            if not (text := connection.receive(_STEP_IDLE_TIMEOUT)):
                taken = False
                continue
            (has_gradient, lengths), options = json.loads(text), connection.receive(_STEP_IDLE_TIMEOUT)
            if gradients is None:
                gradients = [
                    _empty_like_on_host(p) if present else None
                    for p, present in zip(parameters_of(optimizer), has_gradient, strict=True)
                ]
            given = [gradient for gradient in gradients if gradient is not None]
            for part, length in zip(share_of(given, rank, len(self._connections)), lengths, strict=True):
                packed = np.empty(length, np.uint8)
                connection.receive_into(packed.data, _STEP_IDLE_TIMEOUT)
                unpack(packed, part)
        if taken and gradients is not None:
            take_step(optimizer, unpickle(options), gradients)
        return taken

    def close(self) -> None:
        for connection in self._connections:
            connection.close()
        self._connections = []

    def _connect(self, address: str, timeout: float = _IDLE_TIMEOUT) -> Connection:
        first, *fallbacks = address.split(",")
        return dial([first], self._key, timeout, once=True, fallbacks=fallbacks)


class _Download:
    """A parallel download of the training state in 1 MiB pieces, each requested from whichever member is free."""

    def __init__(self, connect: Callable[[str], Connection], request: str, pieces: Pieces) -> None:
        self._connect, self._request, self._pieces = connect, request, pieces
        self._unrequested_pieces = deque(range(len(pieces)))
        self._missing_pieces = set(self._unrequested_pieces)
        self._condition = threading.Condition()
        self._active_threads = 0
        self._connections: list[Connection] = []
        self._last_error: Exception | None = None

    def run(self, addresses: Sequence[str]) -> None:
        """Downloads all pieces. Raises OSError if no member is left to ask."""
        self._active_threads = len(addresses)
        for address in addresses if self._missing_pieces else ():
            start_thread(f"StateFetch from {address}", partial(self._download_from, address))
        with self._condition:  # The wait ends, since each thread times out on a silent member.
            self._condition.wait_for(lambda: not self._missing_pieces or not self._active_threads)
            if self._missing_pieces:
                raise ConnectionError(f"no remaining member has the state: {self._last_error}")
            # Some may still be receiving a piece that another member has delivered.
            for connection in self._connections:
                with suppress(OSError):
                    connection.socket.shutdown(socket.SHUT_RDWR)

    def _download_from(self, address: str) -> None:
        requested: deque[int] = deque()
        try:
            connection = self._connect(address)
            with self._condition:
                self._connections.append(connection)
            with closing(connection):
                self._receive_all(connection, requested)
        except (OSError, ValueError) as error:
            self._last_error = error
        finally:
            with self._condition:
                self._unrequested_pieces += requested
                self._active_threads -= 1
                self._condition.notify_all()

    def _receive_all(self, connection: Connection, requested: deque[int]) -> None:
        """Requests and receives pieces over one connection until none is left to request."""
        memory, hedge_delay = np.empty(BYTES, np.uint8), 1.0
        while True:
            while (
                len(requested) < _PIPELINE_DEPTH
                and (number := self._next_piece(requested, 0 if requested else hedge_delay)) >= 0
            ):
                connection.request(self._request, b"%d" % number, _IDLE_TIMEOUT)
                requested.append(number)
            if not requested:
                return
            began, number = time.monotonic(), requested[0]
            content = memory[: self._pieces.bytes_at(number)]
            connection.receive_into(content.data, _IDLE_TIMEOUT)
            requested.popleft()
            hedge_delay = _HEDGE_FACTOR * (time.monotonic() - began)
            with self._condition:
                if number in self._missing_pieces:  # Otherwise another member has delivered it, and it may be in use.
                    self._pieces.write(number, content)
                    self._missing_pieces.remove(number)
                    self._condition.notify_all()

    def _next_piece(self, requested: deque[int], hedge_delay: float) -> int:
        """Returns the number of the next piece to request, or -1 if there is none now.

        requested: the pieces that this connection has requested and not yet received.
        hedge_delay: if not 0, the seconds to wait for an unrequested piece. After that, it picks a piece that was
            requested from another member and has not arrived.
        """
        with self._condition:
            if hedge_delay:
                self._condition.wait_for(lambda: self._unrequested_pieces or not self._missing_pieces, hedge_delay)
            if self._unrequested_pieces:
                return self._unrequested_pieces.popleft()
            return min(self._missing_pieces.difference(requested), default=-1) if hedge_delay else -1


def _allocate_tensors(shapes: dict[str, tuple[list[int], str]]) -> dict[str, torch.Tensor]:
    return {name: torch.empty(shape, dtype=_DTYPES[dtype]) for name, (shape, dtype) in shapes.items()}


def _empty_like_on_host(parameter: torch.Tensor) -> torch.Tensor:
    """Returns an empty contiguous host tensor with the parameter's shape and dtype."""
    return torch.empty(parameter.shape, dtype=parameter.dtype)

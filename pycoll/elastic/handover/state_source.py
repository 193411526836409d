"""Gives newcomers what they ask for, while training goes on: a copy of the state at one step, and the steps since.

They call the "state" service of each member (control/requests.py). docs/wire.md has the replies.
"""

import json
import pickle
import socket
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass

import torch

from ...base.logger import log
from ...base.threads import start_thread
from ...runtime.control.connection import Connection
from ...runtime.control.server import Listener
from ...runtime.membership.join_server import JoinServer
from ..staging import Staging
from .background_copy import BackgroundCopy
from .pieces import Pieces
from .step_log import StepLog

Shapes = dict[str, tuple[tuple[int, ...], torch.dtype]]  # of tensors, by name


@dataclass(frozen=True)
class Image:
    """What things have at one step: their state without its tensors, and these, by names that begin with that of the
    thing, "model.0.weight". common: what all members have the same."""

    trees: dict[str, bytes]
    common: dict[str, torch.Tensor]
    others: dict[str, torch.Tensor]

    def outline(self) -> tuple[dict[str, bytes], Shapes, Shapes]:
        """Its fields without the contents of the tensors."""
        return self.trees, shapes_of(self.common), shapes_of(self.others)


def shapes_of(tensors: dict[str, torch.Tensor]) -> Shapes:
    return {name: (tuple(tensor.shape), tensor.dtype) for name, tensor in tensors.items()}


class StateSource:
    """Of one member, with a thread for each newcomer. Its address is where newcomers call.

    image: is copied. optimizer: the only one that changes what is common, if there is one. steps: its log.
    members: that have a source each. join_server: whose host and key it has.
    """

    def __init__(
        self,
        image: Image,
        optimizer: torch.optim.Optimizer | None,
        steps: StepLog | None,
        members: Sequence[int],
        join_server: JoinServer,
        timeout: float,
    ) -> None:
        self.members, self._steps, self._outline = members, steps, image.outline()
        self._timeout = timeout
        self._common: BackgroundCopy | Pieces
        if optimizer and BackgroundCopy.takes(image.common.values()):
            self._common = BackgroundCopy(image.common.values(), optimizer)
        else:
            self._common = Pieces(Staging().copy(image.common).values())
        self._others = Pieces(Staging().copy(image.others).values())
        self._connections: list[Connection] = []
        self._closed = False
        self._listener = Listener(join_server.new_place(), "state", join_server.key, self._begin)
        self.address = join_server.addresses_of(self._listener)

    def close(self) -> None:
        """Ends all connections, and forgets the state."""
        self._closed = True
        if self._steps is not None:
            self._steps.close()
        if isinstance(self._common, BackgroundCopy):
            self._common.close()
        self._listener.close()
        for connection in self._connections:
            with suppress(OSError):
                connection.socket.shutdown(socket.SHUT_RDWR)  # which wakes its thread

    def _begin(self, connection: Connection, request: str, body: bytes) -> None:
        """The control server's thread must not wait for long transfers."""
        self._listener.release(connection)
        connection.record("state transfer", request=request)
        self._connections.append(connection)
        start_thread("StateSource of a joining rank", lambda: self._serve(connection, request, body))

    def _serve(self, connection: Connection, request: str, body: bytes) -> None:
        with closing(connection):
            try:
                while not self._closed:
                    self._answer(connection, request, int(body or 0))
                    request, body = connection.parse(connection.receive(self._timeout))
            except (OSError, ValueError, LookupError) as strange:
                if not self._closed and not isinstance(strange, ConnectionResetError):
                    log.info("a joining rank's connection to %s has ended: %s", self.address, strange)

    def _answer(self, connection: Connection, request: str, number: int) -> None:
        """Raises LookupError for what there is not."""
        if request == "outline":
            trees, *shapes = self._outline
            for message in (json.dumps([list(trees), *shapes], default=str).encode(), *trees.values()):
                connection.send(message, self._timeout)
        elif request != "step":
            connection.send((self._common if request == "common" else self._others).read(number).data, self._timeout)
        elif self._steps is None:
            raise LookupError("there is no step log")
        elif step := self._steps.step(number):
            connection.send(json.dumps([step.has, [part.nbytes for part in step.share]]).encode(), self._timeout)
            connection.send(pickle.dumps(step.options), self._timeout)
            for part in step.share:
                connection.send(part.data, self._timeout)
        else:
            connection.send(b"", self._timeout)

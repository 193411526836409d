"""Serves joining processes (newcomers) a copy of the training state at one step, and the optimizer steps since.

Training continues meanwhile. Newcomers call the "state" service of each member (control/requests.py).
docs/internals/wire.md describes the replies.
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
    """The training state at one step: the state dicts of the model, the optimizer and the other objects of a Handover.

    trees: each object's state dict, pickled without its tensors.
    common: the tensors that are known to be the same on all members.
    others: the remaining tensors.

    A tensor's name begins with the name of its object: "model.0.weight".
    """

    trees: dict[str, bytes]
    common: dict[str, torch.Tensor]
    others: dict[str, torch.Tensor]

    def outline(self) -> tuple[dict[str, bytes], Shapes, Shapes]:
        """Returns (trees, common, others), with each tensor replaced by its shape and dtype."""
        return self.trees, shapes_of(self.common), shapes_of(self.others)


def shapes_of(tensors: dict[str, torch.Tensor]) -> Shapes:
    return {name: (tuple(tensor.shape), tensor.dtype) for name, tensor in tensors.items()}


class StateSource:
    """Serves one member's training state to joining processes. It listens at `address`, with a thread per connection.

    image: the state to serve, which is copied.
    optimizer: if given, nothing else changes the tensors in `image.common`, so they can be copied in the background
        until its next step.
    steps: the log of the optimizer's later steps, if joining processes can replay them.
    members: the member numbers of all ranks that serve this state.
    join_server: supplies the host to listen on, and the job's key.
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
        self.members, self._step_log, self._outline = members, steps, image.outline()
        self._timeout = timeout
        self._common_pieces: BackgroundCopy | Pieces
        if optimizer and BackgroundCopy.takes(image.common.values()):
            self._common_pieces = BackgroundCopy(image.common.values(), optimizer)
        else:
            self._common_pieces = Pieces(Staging().copy(image.common).values())
        self._other_pieces = Pieces(Staging().copy(image.others).values())
        self._connections: list[Connection] = []
        self._closed = False
        self._listener = Listener(join_server.new_place(), "state", join_server.key, self._on_connection)
        self.address = join_server.addresses_of(self._listener)

    def close(self) -> None:
        """Closes the listener and all connections, stops any background copying, and discards the step log."""
        self._closed = True
        if self._step_log is not None:
            self._step_log.close()
        if isinstance(self._common_pieces, BackgroundCopy):
            self._common_pieces.close()
        self._listener.close()
        for connection in self._connections:
            with suppress(OSError):
                connection.socket.shutdown(socket.SHUT_RDWR)  # which wakes its thread

    def _on_connection(self, connection: Connection, request: str, body: bytes) -> None:
        """Hands a new connection to its own thread, since the control server's thread must not wait for long
        transfers."""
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
            except (OSError, ValueError, LookupError) as error:
                if not self._closed and not isinstance(error, ConnectionResetError):
                    log.info("a joining rank's connection to %s has ended: %s", self.address, error)

    def _answer(self, connection: Connection, request: str, number: int) -> None:
        """Sends the reply to one request. Raises LookupError if the requested item does not exist."""
        if request == "outline":
            trees, *shapes = self._outline
            for message in (json.dumps([list(trees), *shapes], default=str).encode(), *trees.values()):
                connection.send(message, self._timeout)
        elif request != "step":
            connection.send(
                (self._common_pieces if request == "common" else self._other_pieces).read(number).data, self._timeout
            )
        elif self._step_log is None:
            raise LookupError("there is no step log")
        elif step := self._step_log.step(number):
            connection.send(json.dumps([step.has, [part.nbytes for part in step.share]]).encode(), self._timeout)
            connection.send(pickle.dumps(step.options), self._timeout)
            for part in step.share:
                connection.send(part.data, self._timeout)
        else:
            connection.send(b"", self._timeout)

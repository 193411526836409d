"""How the server reaches the ranks that host clients: over a communicator, or by a call where one rank is all."""

import time
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from typing import Protocol

import numpy as np

from ..comm import Communicator
from ..errors import Timeout
from ..runtime.messages.requests import Requester, Responder
from .protocol import Kind, Reply, Request

LOOK = 0.02  # seconds between two looks at whether a host has taken its request

#: Is called with the clients that a request is about to reach. If it raises, they do not get the request.
Record = Callable[[Collection[int]], None]


class Link(Protocol):
    """The server's end."""

    @property
    def sent(self) -> int:
        """Bytes."""

    @property
    def received(self) -> int:
        """Bytes."""

    @property
    def has_summaries(self) -> bool:
        """False unless all processes have the same Schema.summaries."""

    def post(self, request: Request, record: Record) -> set[int]:
        """Sends it to all ranks that host one of its clients; the clients it goes to. Does not wait."""

    def next(self, until: float | None) -> Reply | None:
        """The next reply of any round, None once time.monotonic() has passed `until`."""

    def stop(self, round: int, parameters: np.ndarray) -> None:
        """Ends all hosts' serving before that round. Waits until they have taken the parameters."""


class LocalLink:
    """To clients of this very rank. A reply is computed when it is asked for."""

    sent = received = 0
    has_summaries = True

    def __init__(self, answer: Callable[[Request], Iterator[Reply]]) -> None:
        self._answer = answer
        self._replies: Iterator[Reply] = iter(())

    def post(self, request: Request, record: Record) -> set[int]:
        record(request.clients)
        self._replies = self._answer(request)
        return set(request.clients)

    def next(self, until: float | None) -> Reply | None:
        reply = next(self._replies, None)
        return None if until is not None and time.monotonic() > until else reply

    def stop(self, round: int, parameters: np.ndarray) -> None:
        self._replies = iter(())


class RemoteLink:
    """To the ranks `hosts`; client c is at hosts[c % len(hosts)]."""

    def __init__(self, comm: Communicator, hosts: list[int], *, has_summaries: bool) -> None:
        self._comm, self._hosts, self.has_summaries = comm, hosts, has_summaries
        self._messages = Requester(comm)

    @property
    def sent(self) -> int:
        return self._messages.sent_bytes

    @property
    def received(self) -> int:
        return self._messages.received_bytes

    def post(self, request: Request, record: Record) -> set[int]:
        reached: set[int] = set()
        for index, host in enumerate(self._hosts):
            mine = {c: blob for c, blob in request.clients.items() if c % len(self._hosts) == index}
            # A rank that has not even taken the last request would only fall further behind.
            if mine and self._messages.taken(host):
                record(mine)
                self._messages.send(replace(request, clients=mine).encode(), host)
                reached |= mine.keys()
        return reached

    def next(self, until: float | None) -> Reply | None:
        message = self._messages.next(self._comm.timeout if until is None else max(0.0, until - time.monotonic()))
        if message is None and until is None:
            raise Timeout(f"federated: rank {self._comm.rank} got no reply from any client in {self._comm.timeout:g} s")
        return message and Reply.decode(message.content)

    def stop(self, round: int, parameters: np.ndarray) -> None:
        message = Request(Kind.STOP, round, {}, parameters).encode()
        for host in self._hosts:
            self._messages.send(message, host)
        waiting = len(self._hosts)
        while waiting:  # late replies come first
            reply = self.next(None)
            waiting -= reply is not None and reply.kind == Kind.STOP


class HostLink:
    """A host's end."""

    def __init__(self, comm: Communicator, server: int) -> None:
        self._comm, self._server = comm, server
        self._messages = Responder(comm, server)
        self._asked = 0  # clients of the last request

    def receive(self) -> Request:
        """The next request."""
        # The server may wait its timeout for each reply, and as long again before it asks for more.
        timeout = (1 + self._asked) * self._comm.timeout
        message = self._messages.next(timeout)
        if message is None:
            raise Timeout(
                f"federated: rank {self._comm.rank} got no request from the server, rank {self._server}, in "
                f"{timeout:g} s"
            )
        request = Request.decode(message.content)
        self._asked = len(request.clients)
        return request

    def overtaken(self) -> bool:
        """True if the next request is here already: the server waits for nothing of the last one any more."""
        return self._messages.has_next()

    def send(self, reply: Reply) -> None:
        """Returns when the server has taken it."""
        self._messages.send(reply.encode())
        self._messages.flush()

"""The links between the server and the ranks that host clients: a communicator, or direct calls on a single rank."""

import time
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from typing import Protocol

import numpy as np

from ..comm import Communicator
from ..errors import Timeout
from ..runtime.messages.requests import Requester, Responder
from .protocol import Kind, Reply, Request

POLL_INTERVAL = 0.02  # seconds between two checks of whether a host has received its request

#: Is called with the clients that a request is about to reach. If it raises, they do not get the request.
Record = Callable[[Collection[int]], None]


class Link(Protocol):
    """The server's end of its connection to the clients, over which it posts requests and receives replies."""

    @property
    def sent(self) -> int:
        """The bytes sent so far."""

    @property
    def received(self) -> int:
        """The bytes received so far."""

    @property
    def has_summaries(self) -> bool:
        """Whether all processes lay out their metric vectors alike (Schema.summaries), as Form.SUMMARIES needs."""

    def post(self, request: Request, record: Record) -> set[int]:
        """Sends a request to the processes that host its clients, without waiting, and returns the clients it goes to.

        record: is called with clients before the request can reach them.
        """

    def next(self, until: float | None) -> Reply | None:
        """Returns the next reply of any round, or None once time.monotonic() has passed `until`."""

    def stop(self, round: int, parameters: np.ndarray) -> None:
        """Ends the run at all hosts, and waits until they have the final parameters and the next round's number."""


class LocalLink:
    """A Link to clients on the server's own rank. Each reply is computed when next() asks for it."""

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
    """A Link to the ranks `hosts`; client c is at hosts[c % len(hosts)]."""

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
            hosted = {c: blob for c, blob in request.clients.items() if c % len(self._hosts) == index}
            # A rank that has not even taken the last request would only fall further behind.
            if hosted and self._messages.taken(host):
                record(hosted)
                self._messages.send(replace(request, clients=hosted).encode(), host)
                reached |= hosted.keys()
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
    """The end of a RemoteLink on a rank that hosts clients, which receives requests and sends replies over it."""

    def __init__(self, comm: Communicator, server: int) -> None:
        self._comm, self._server = comm, server
        self._messages = Responder(comm, server)
        self._last_request_client_count = 0  # clients of the last request

    def receive(self) -> Request:
        """Waits for the server's next request, and returns it."""
        # The server may wait its timeout for each reply, and as long again before it asks for more.
        timeout = (1 + self._last_request_client_count) * self._comm.timeout
        message = self._messages.next(timeout)
        if message is None:
            raise Timeout(
                f"federated: rank {self._comm.rank} got no request from the server, rank {self._server}, in "
                f"{timeout:g} s"
            )
        request = Request.decode(message.content)
        self._last_request_client_count = len(request.clients)
        return request

    def has_newer_request(self) -> bool:
        """Returns whether the next request has arrived, so that the server no longer waits for replies to the last."""
        return self._messages.has_next()

    def send(self, reply: Reply) -> None:
        """Sends a reply, and waits until the server has received it."""
        self._messages.send(reply.encode())
        self._messages.flush()

"""Requests and replies between ranks: bytes (of pickling.dumps, for example), whose number goes ahead of them.

The core watches who may send: a wait ends with PeerFailed when that rank dies, so that it needs no deadline and ranks
no last words. Only between nodes must ranks that take long show that they live.
"""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import numpy as np

from ...base.arguments import wait_limit
from ...base.threads import start_thread
from ...errors import Error, Timeout
from .communicator import Communicator

_REQUEST, _REPLY = 0, 2  # tags of a message's size; the message has the next one
_FOREVER = 1e8  # seconds


class Message(NamedTuple):
    """What rank `source` sent: uint8[bytes]."""

    source: int
    content: np.ndarray


class Requester:
    """Sends requests to other ranks and takes their replies. One thread at a time sends, and one takes.

    peer: the rank that all of it is about; None: any.
    """

    _sends, _takes = _REQUEST, _REPLY

    def __init__(self, comm: Communicator, peer: int | None = None) -> None:
        self.sent_bytes = self.received_bytes = 0
        self._comm, self._peer = comm, peer
        self._sending: dict[int, list[Any]] = {}
        self._size = np.empty(1, np.int64)
        self._coming: Any = None  # the receive of a size, where one is posted
        self._patience = _FOREVER

    def send(self, content: np.ndarray, to: int | None = None) -> None:
        """Starts to send to a rank, the peer by default. `content` must not change any more."""
        rank = self._peer if to is None else to
        assert rank is not None
        size = np.array([content.size], np.int64)
        # Calls that do not wait may come from several threads: the engine's queue has a lock.
        works = [self._comm.send(x, rank, tag=self._sends + i, wait=False) for i, x in enumerate((size, content))]
        self._sending[rank] = [work for work in self._sending.get(rank, []) if not work.done()] + works
        self.sent_bytes += content.size

    def taken(self, rank: int) -> bool:
        """True if the rank has taken all that was sent to it."""
        return all(work.done() for work in self._sending.get(rank, []))

    def flush(self) -> None:
        """Waits until all that was sent has been taken. Raises PeerFailed or Timeout."""
        for works in self._sending.values():
            for work in works:
                work.wait()

    def next(self, timeout: float | None = None) -> Message | None:
        """The next message of the peer, or of any rank; None if none has begun to come within `timeout` seconds.

        Without a timeout it waits for as long as the peer lives. Raises PeerFailed if it has died or left; for any
        rank, if one has died or all have left.
        """
        end = time.monotonic() + (_FOREVER if timeout is None else timeout)
        while self._comes(end - time.monotonic()):
            source, self._coming = self._coming.source, None
            if not self._size[0]:
                continue  # a heartbeat
            content = np.empty(int(self._size[0]), np.uint8)
            self._comm.recv(content, source, tag=self._takes + 1, wait=False).wait()
            self.received_bytes += content.size
            return Message(source, content)
        return None

    def has_next(self) -> bool:
        """True if next() would not wait. Call next() before the communicator is closed: a receive is posted."""
        return self._comes(0)

    @contextmanager
    def heartbeats(self) -> Iterator[None]:
        """While the block runs, the peer learns that this rank lives, and has to show the same: both enter the block.

        This is for ranks of different nodes, whose death the core does not see; those of one node send nothing. A peer
        that shows nothing for the communicator's timeout is a Timeout for whoever waits for it.
        """
        if not between_nodes(self._comm):
            yield
            return
        over = threading.Event()

        def beat() -> None:
            peer, empty, last = self._peer, np.zeros(1, np.int64), None
            assert peer is not None
            while not over.wait(wait_limit(self._comm.timeout / 8)):
                if last is None or last.done():  # a peer that has not taken the last one waits for nothing now
                    with suppress(Error):  # who waits for the peer will raise it
                        last = self._comm.send(empty, peer, tag=self._sends, wait=False, timeout=_FOREVER)

        thread = start_thread(f"heartbeat of rank {self._comm.rank}", beat)
        self._patience = self._comm.timeout
        try:
            yield
        finally:
            over.set()
            thread.join()
            self._patience = _FOREVER

    def _comes(self, seconds: float) -> bool:
        """Waits for the size of the next message. Raises what its receive raises."""
        if self._coming is None:
            self._coming = self._comm.recv(self._size, self._peer, tag=self._takes, wait=False, timeout=self._patience)
        if seconds > 0:
            with suppress(Timeout):  # of this wait; the receive's own is raised below
                self._coming.wait(seconds)
        if not self._coming.done():
            return False
        self._coming.wait()
        return True


class Responder(Requester):
    """Takes requests of other ranks and sends replies, now or later. Otherwise like a Requester."""

    _sends, _takes = _REPLY, _REQUEST


def between_nodes(comm: Communicator) -> bool:
    """True if some ranks share no memory."""
    return comm.node_size < comm.size


def announce(comm: Communicator, error: BaseException) -> None:
    """Makes the operations of all ranks raise what has happened on this one."""
    comm._abort(f"ended with {type(error).__name__}: {error}".removesuffix(": ")[:400])


__all__ = ["Message", "Requester", "Responder", "announce"]

"""Requests and replies between ranks, as byte arrays (from pickling.dumps, for example) preceded by their size.

The core watches the possible senders, and a wait ends with PeerFailed when one dies. So a wait needs no deadline, and a
rank need not announce its exit. Heartbeats are needed only between nodes, while a rank takes long to answer.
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

_REQUEST_TAG, _REPLY_TAG = 0, 2  # tags of a message's size; the message has the next one
_FOREVER = 1e8  # seconds


class Message(NamedTuple):
    """The uint8 array that rank `source` sent."""

    source: int
    content: np.ndarray


class Requester:
    """Sends requests to other ranks and receives their replies.

    At most one thread may send at a time, and at most one receive.

    peer: the only rank to talk to, or None for any.
    """

    _send_tag, _receive_tag = _REQUEST_TAG, _REPLY_TAG

    def __init__(self, comm: Communicator, peer: int | None = None) -> None:
        self.sent_bytes = self.received_bytes = 0
        self._comm, self._peer = comm, peer
        self._pending_sends: dict[int, list[Any]] = {}
        self._size_buffer = np.empty(1, np.int64)
        self._pending_size_recv: Any = None  # the posted receive of the next message's size, if any
        self._receive_timeout = _FOREVER

    def send(self, content: np.ndarray, to: int | None = None) -> None:
        """Starts sending `content` to rank `to` (default: `peer`). `content` must not change afterwards."""
        rank = self._peer if to is None else to
        assert rank is not None
        size = np.array([content.size], np.int64)
        # Calls that do not wait may come from several threads: the engine's queue has a lock.
        works = [self._comm.send(x, rank, tag=self._send_tag + i, wait=False) for i, x in enumerate((size, content))]
        self._pending_sends[rank] = [work for work in self._pending_sends.get(rank, []) if not work.done()] + works
        self.sent_bytes += content.size

    def taken(self, rank: int) -> bool:
        """Whether the rank has received all that was sent to it."""
        return all(work.done() for work in self._pending_sends.get(rank, []))

    def flush(self) -> None:
        """Waits until all sent messages have been received. Raises PeerFailed or Timeout."""
        for works in self._pending_sends.values():
            for work in works:
                work.wait()

    def next(self, timeout: float | None = None) -> Message | None:
        """Returns the next message, or None if none starts to arrive within `timeout`.

        The message comes from `peer`, or from any rank if `peer` is None. Without a timeout it waits for as long as the
        sender lives. Raises PeerFailed if `peer` has died or left; with peer=None, if any rank has died or all have
        left.
        """
        end = time.monotonic() + (_FOREVER if timeout is None else timeout)
        while self._await_size(end - time.monotonic()):
            source, self._pending_size_recv = self._pending_size_recv.source, None
            if not self._size_buffer[0]:
                continue  # a heartbeat
            content = np.empty(int(self._size_buffer[0]), np.uint8)
            self._comm.recv(content, source, tag=self._receive_tag + 1, wait=False).wait()
            self.received_bytes += content.size
            return Message(source, content)
        return None

    def has_next(self) -> bool:
        """Whether next() would return without waiting.

        This posts a receive, so call next() before the communicator is closed.
        """
        return self._await_size(0)

    @contextmanager
    def heartbeats(self) -> Iterator[None]:
        """Exchanges heartbeats with the peer while the block runs. Both ranks must enter the block.

        Heartbeats are needed only between nodes, where the C++ core does not see a rank's death. On a single node
        nothing is sent. A wait for a peer that is silent for the communicator's timeout raises Timeout.
        """
        if not between_nodes(self._comm):
            yield
            return
        stopped = threading.Event()

        def beat() -> None:
            peer, empty, last = self._peer, np.zeros(1, np.int64), None
            assert peer is not None
            while not stopped.wait(wait_limit(self._comm.timeout / 8)):
                # A peer that has not received the last heartbeat is not waiting for this rank.
                if last is None or last.done():
                    with suppress(Error):  # The thread that waits for the peer will raise it.
                        last = self._comm.send(empty, peer, tag=self._send_tag, wait=False, timeout=_FOREVER)

        thread = start_thread(f"heartbeat of rank {self._comm.rank}", beat)
        self._receive_timeout = self._comm.timeout
        try:
            yield
        finally:
            stopped.set()
            thread.join()
            self._receive_timeout = _FOREVER

    def _await_size(self, seconds: float) -> bool:
        """Waits up to `seconds` for the next message's size, and returns whether it arrived.

        Raises the receive's error if it failed.
        """
        if self._pending_size_recv is None:
            self._pending_size_recv = self._comm.recv(
                self._size_buffer, self._peer, tag=self._receive_tag, wait=False, timeout=self._receive_timeout
            )
        if seconds > 0:
            with suppress(Timeout):  # Only this wait has timed out. A timeout of the receive is raised below.
                self._pending_size_recv.wait(seconds)
        if not self._pending_size_recv.done():
            return False
        self._pending_size_recv.wait()
        return True


class Responder(Requester):
    """Receives requests from other ranks and sends replies, at once or later. It has Requester's methods."""

    _send_tag, _receive_tag = _REPLY_TAG, _REQUEST_TAG


def between_nodes(comm: Communicator) -> bool:
    """Whether the communicator spans more than one node."""
    return comm.node_size < comm.size


def announce(comm: Communicator, error: BaseException) -> None:
    """Aborts the communicator, so that the other ranks' operations raise with a description of this rank's `error`."""
    comm._abort(f"ended with {type(error).__name__}: {error}".removesuffix(": ")[:400])


__all__ = ["Message", "Requester", "Responder", "announce"]

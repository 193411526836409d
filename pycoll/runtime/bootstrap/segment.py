"""Memory that the ranks of a node share: one of them creates it, the others open it."""

import json
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from ... import _core
from ...errors import Error, TransportError


class SharedSegment:
    """Sets up a shared-memory segment of `nbytes` bytes, which rank `leader` creates and its node's other ranks open.

    All ranks of `allgather` call offer(), then open(). If one rank fails, open() raises on all.

    shares_memory: whether any of these ranks has a leader other than itself. If not, open() does not communicate.
    """

    def __init__(
        self,
        operation: str,
        allgather: Callable[[bytes], list[bytes]],
        rank: int,
        leader: int,
        nbytes: int,
        shares_memory: bool,
    ) -> None:
        self._operation, self._allgather, self._shares_memory = operation, allgather, shares_memory
        self._rank, self._leader, self._nbytes = rank, leader, nbytes
        self._segment: Any = None
        self._error = ""  # this rank's
        self._errors: list[str] = []  # every rank's, at the last exchange

    @contextmanager
    def collecting_errors(self) -> Iterator[None]:
        """Catches an Error in the block and saves it, so that open() raises it on all ranks."""
        try:
            yield
        except Error as failure:
            self._error = str(failure)

    def offer(self, note: Any = None) -> list[Any]:
        """Creates the segment on each leader and opens it on the other ranks. Collective.

        note: any JSON value to send along in the same allgather. Returns the notes of all ranks.
        """
        location = None
        if self._rank == self._leader:
            with self.collecting_errors():
                self._segment = _core.Segment.create(self._nbytes)
                location = os.getpid(), self._segment.fd
        offers = self._allgather(json.dumps([location, self._error, note]).encode())
        locations, self._errors, notes = map(list, zip(*json.loads(b"[%b]" % b",".join(offers)), strict=True))
        if self._rank != self._leader and locations[self._leader]:
            pid, fd = locations[self._leader]
            with self.collecting_errors():
                self._segment = _open_same_user_segment(pid, fd, self._nbytes)
        return notes

    def open(self, leave: Callable[[Any], object] | None = None) -> Any:
        """Returns the segment once all ranks have mapped theirs. Raises TransportError on all ranks if one could not.

        leave: called with the segment if the allgather fails on this rank. The allgather may have succeeded on other
            ranks, which must be told that this rank has left.
        """
        try:
            if self._shares_memory:
                self._errors = [error.decode() for error in self._allgather(self._error.encode())]
        except Error:
            if leave and self._segment is not None:
                leave(self._segment)
            raise
        for rank, error in enumerate(self._errors):
            if error:
                raise TransportError(f"{self._operation}: rank {rank}: {error}")
        self._segment.close_fd()  # From here on, the segment lives exactly as long as its ranks do.
        return self._segment


def _open_same_user_segment(pid: int, fd: int, nbytes: int) -> Any:
    """Opens another process's segment, and raises TransportError unless it belongs to this user.

    The check is needed because root can open anybody's segment, and anybody can write a false pid and descriptor to the
    rendezvous store.
    """
    segment = _core.Segment.open(pid, fd, nbytes)
    if (owner := os.fstat(segment.fd).st_uid) != os.geteuid():
        raise TransportError(f"shared memory: that of process {pid} belongs to user {owner}, wanted this rank's user")
    return segment


def skip_segment(allgather: Callable[[bytes], list[bytes]], shares_memory: bool) -> None:
    """Takes part in the allgathers of the other ranks' SharedSegment, on a rank that needs no segment."""
    for _ in range(1 + shares_memory):
        allgather(b"")

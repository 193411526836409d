"""A barrier that names the missing ranks. It uses sends and receives, so the group stays usable if it fails."""

import time
from typing import Any

import numpy as np

from ..comm import Communicator
from ..comm.internal import call, is_gone
from ..errors import Error, Timeout

_MAX_POLL_SECONDS = 0.05  # The longest pause between two polls.
_NOTIFY_SECONDS = 1.0  # After a failure, rank 0 waits this long for its messages to be sent.
_FIRST_TAG = 1 << 62  # torch's tags have 32 bits. Each barrier has its own, so no late message is taken for the next's.
_MAX_REPORTED_RANKS = 32  # Rank 0 tells the others of at most so many missing ranks.


def monitored_barrier(comm: Communicator, number: int, seconds: float, wait_all_ranks: bool) -> None:
    """Runs a barrier in which rank 0 waits for all other ranks, and tells them whether all have arrived.

    Raises Timeout if a rank has not arrived within `seconds`. Rank 0's error names the missing ranks.

    number: this barrier's sequence number in the group.
    wait_all_ranks: find all missing ranks, not only the first.
    """
    barrier = _Barrier(comm, _FIRST_TAG + number, seconds)
    if comm.rank == 0:
        barrier.lead(wait_all_ranks)
    else:
        barrier.follow()


class _Barrier:
    def __init__(self, comm: Communicator, tag: int, seconds: float) -> None:
        self._comm, self._tag, self._seconds = comm, tag, seconds
        self._deadline = time.monotonic() + seconds
        self._first_error: BaseException | None = None  # The first error of a message.

    def lead(self, wait_all_ranks: bool) -> None:
        others, milliseconds = range(1, self._comm.size), round(self._seconds * 1000)
        if others and self._seconds <= 0:
            raise Timeout(f"[Rank 0]: Rank 0 timed out in monitoredBarrier after {milliseconds} ms")
        arrivals = {other: self._receive(np.empty(1, np.int32), other) for other in others}
        missing: list[int] = []
        for other, arrival in arrivals.items():
            if not self._completes_by(arrival, self._deadline):
                missing.append(other)
                if not wait_all_ranks:
                    break
        verdict = np.array((missing + [0] * _MAX_REPORTED_RANKS)[:_MAX_REPORTED_RANKS], np.int32)
        sends = [self._send(verdict, other) for other in others if not (missing and is_gone(self._comm, other))]
        end = time.monotonic() + (_NOTIFY_SECONDS if missing else self._seconds)
        for work in sends:  # The process may end next.
            self._completes_by(work, end)
        if missing:
            which = f"Rank{'s' if len(missing) > 1 else ''} {', '.join(map(str, missing))}"
            raise Timeout(
                f"[Rank 0]: {which} failed to pass monitoredBarrier in {milliseconds} ms"
            ) from self._first_error

    def follow(self) -> None:
        verdict = np.zeros(_MAX_REPORTED_RANKS, np.int32)
        answer = self._receive(verdict, 0)
        self._send(np.zeros(1, np.int32), 0)
        reached = (
            f"Rank {self._comm.rank} successfully reached monitoredBarrier, but received errors while waiting for "
            "send/recv from rank 0"
        )
        if not self._completes_by(answer, self._deadline):
            raise Timeout(f"{reached}. Please check rank 0 logs for faulty rank.") from self._first_error
        if verdict.any():
            raise Timeout(f"{reached}: ranks {','.join(map(str, verdict[verdict > 0]))} did not come.")

    def _send(self, x: np.ndarray, rank: int) -> Any:
        return self._start("send", x, None, rank)

    def _receive(self, out: np.ndarray, rank: int) -> Any:
        return self._start("recv", None, out, rank)

    def _start(self, operation: str, x: Any, out: Any, rank: int) -> Any:
        """Starts a send or a receive, and returns its Work, or None if the communicator has raised an error."""
        try:
            return call(self._comm, operation, x, out, None, False, root=rank, tag=self._tag, lenient=True)
        except Error as error:
            self._first_error = self._first_error or error
            return None

    def _completes_by(self, work: Any, end: float) -> bool:
        """Whether a send or receive succeeds by the monotonic time `end`.

        `work` is polled, because waiting on it would start the group's own timeout.
        """
        if work is None:
            return False
        begin = time.monotonic()
        while not work.done():
            now = time.monotonic()
            # A message that has arrived takes a moment to show.
            if now > end and now - begin > _MAX_POLL_SECONDS / self._comm.size:
                return False
            time.sleep(min((now - begin) / 8, _MAX_POLL_SECONDS))
        error = work.exception()
        self._first_error = self._first_error or error
        return error is None

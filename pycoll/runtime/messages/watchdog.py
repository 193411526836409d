"""A watchdog that notices when a rank fails while all ranks do local work of unbounded length."""

import threading
from collections.abc import Callable
from functools import partial

import numpy as np

from ...base.threads import start_thread
from ...errors import Error
from .agreement import describe
from .communicator import Communicator

_CHECK_INTERVAL = 0.05  # seconds between two checks of the other ranks


class Watchdog:
    """Runs long local work on every rank, so that it either succeeds on all ranks or raises on all.

    A background thread on each rank runs an allreduce every 50 ms, on a dedicated communicator. So a rank may work for
    hours without a timeout, and counts as failed only if its thread misses that allreduce for comm's timeout.

    Args:
        comm: the ranks. Only the watchdog may use this communicator, and it closes it.
        subject: the prefix of error messages, "mapreduce" for example.
        repeat: a function like Recovery.run(), which repeats a collective among the survivors after a rank is lost. If
            it is given, the survivors finish their work first, and only then does run() raise the loss's error.
    """

    def __init__(self, comm: Communicator, subject: str, repeat: Callable[..., object] | None = None) -> None:
        self._comm, self._subject, self._repeat = comm, subject, repeat
        self._loss: Exception | None = None  # a loss of ranks during the current work
        #: Why this rank's work is to end, or None.
        self.error: BaseException | None = None

    def close(self) -> None:
        """Closes the watchdog's communicator. Collective over the ranks that have not failed."""
        self._comm.close()

    def check(self) -> None:
        """Raises if another rank has failed. It only reads `error`, so the work can call it often."""
        if self.error:
            raise self.error

    def run[T](
        self,
        what: str,
        work: Callable[[], T],
        done: Callable[[], int],
        report: Callable[[int], None] | None = None,
        stop: Callable[[], None] | None = None,
    ) -> T:
        """Runs ``work()`` on this rank, and returns its result once all ranks have finished. Collective.

        what: the work's name in messages.
        done: returns this rank's progress as a count.
        report: called on a background thread with the sum of `done` over ranks, every 50 ms and at the end.
        stop: called on a background thread once another rank has failed, to end work that cannot call check().

        An exception of this rank's `work` or `report` propagates. If they raised on another rank, this rank raises an
        Error that names that rank. Raises PeerFailed or Timeout if a rank is lost.
        """
        self._loss = None
        ended = threading.Event()
        failure: list[BaseException] = []  # of this rank
        state = np.zeros(3, np.int64)

        def add_up() -> None:
            state[:] = not ended.is_set(), bool(failure), done()
            self._comm.allreduce(state)

        def meet() -> None:
            ends = 0  # After all have ended, they meet once more, since a report may have failed meanwhile.
            try:
                while ends < 2:
                    ended.wait(_CHECK_INTERVAL)
                    if self._run_collective(add_up):
                        ends = 0
                    if state[1]:
                        self._raise_first_error(what, failure)
                    ends += not state[0]
                    if report and ends < 2:
                        try:
                            report(int(state[2]))
                        except Exception as error:
                            failure.append(error)
            except BaseException as error:
                self.error = error
                if stop:
                    stop()

        meeting = start_thread(f"{self._subject}: {what}: watchdog of rank {self._comm.rank}", meet)
        try:
            result = work()
        except BaseException as error:
            if not self.error or not isinstance(error, Exception):
                failure.append(error)
        finally:
            ended.set()
            meeting.join()
        if failure:
            raise failure[0]
        self.check()
        if self._loss:
            raise self._loss
        return result

    def _run_collective(self, collective: Callable[[], None]) -> bool:
        """Runs a collective. True if it was interrupted, and the survivors have repeated it."""
        before = self._comm
        if self._repeat:
            self._repeat(collective, partial(setattr, self, "_loss"), partial(setattr, self, "_comm"))
        else:
            collective()
        return self._comm is not before

    def _raise_first_error(self, what: str, failure: list[BaseException]) -> None:
        """Raises on all ranks the error of the lowest rank that has failed."""
        own_error = describe(failure[0]) if failure else None
        for rank, text in enumerate(self._comm.allgather_object(own_error)):
            if text is not None:
                name = self._comm.world_rank(rank)
                raise Error(f"{self._subject}: rank {name} failed in {what}: {text}")


__all__ = ["Watchdog"]

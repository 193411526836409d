"""A barrier at which a rank's threads wait for a new communicator when other ranks are lost."""

import threading
from collections.abc import Callable

from ..base.arguments import wait_limit
from ..errors import Timeout


class Meeting:
    """A barrier for a rank's threads after other ranks are lost: one thread makes a new communicator, then all go on.

    regroup: makes the new communicator.
    timeout: returns the seconds that a thread waits for the other threads.
    """

    def __init__(self, regroup: Callable[[], None], timeout: Callable[[], float]) -> None:
        self._regroup, self._timeout = regroup, timeout
        self._changed = threading.Condition()
        self._thread_count = self._arrived_count = self._generation = 0
        self._reconnect_callbacks: list[Callable[[], None]] = []
        self._error: BaseException | None = None

    def join(self, connect: Callable[[], None]) -> None:
        """Registers one more thread that the barrier waits for.

        connect: called whenever a new communicator has been made, to switch that thread's objects to it.
        """
        with self._changed:
            self._thread_count += 1
            self._reconnect_callbacks.append(connect)

    def leave(self) -> None:
        """Unregisters a thread."""
        with self._changed:
            self._thread_count -= 1
            self._changed.notify_all()

    def regroup(self) -> None:
        """Waits until all registered threads have called it and the surviving ranks have made a new communicator.

        Raises Timeout if a thread does not arrive. If making the communicator fails, every thread raises that error.
        """
        with self._changed:
            generation = self._generation
            self._arrived_count += 1
            if not self._changed.wait_for(
                lambda: self._generation != generation or self._arrived_count >= self._thread_count,
                wait_limit(self._timeout()),
            ):
                raise Timeout("parameter server: a thread of this rank did not join the recovery from a rank failure")
            if self._generation == generation:
                try:
                    self._regroup()
                    for connect in self._reconnect_callbacks:
                        connect()
                except BaseException as error:
                    self._error = error
                self._arrived_count, self._generation = 0, generation + 1
                self._changed.notify_all()
            if self._error:
                raise self._error

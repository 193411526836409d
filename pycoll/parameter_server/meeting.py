"""A barrier at which a rank's threads wait for a new communicator when other ranks are lost."""

import threading
from collections.abc import Callable

from ..base.arguments import wait_limit
from ..errors import Timeout


class Meeting:
    """A barrier for all threads that use the communicator: one of them makes a new one, and then all continue.

    regroup: makes the new communicator. timeout: returns the seconds that a thread waits for the others.
    """

    def __init__(self, regroup: Callable[[], None], timeout: Callable[[], float]) -> None:
        self._regroup, self._timeout = regroup, timeout
        self._changed = threading.Condition()
        self._threads = self._arrived = self._generation = 0
        self._connects: list[Callable[[], None]] = []
        self._error: BaseException | None = None

    def join(self, connect: Callable[[], None]) -> None:
        """Registers one more thread. connect: is called after each regrouping, to switch to the new communicator."""
        with self._changed:
            self._threads += 1
            self._connects.append(connect)

    def leave(self) -> None:
        """Unregisters a thread."""
        with self._changed:
            self._threads -= 1
            self._changed.notify_all()

    def regroup(self) -> None:
        """Waits until all threads have arrived and the surviving ranks have regrouped.

        Raises the error if that fails.
        """
        with self._changed:
            generation = self._generation
            self._arrived += 1
            if not self._changed.wait_for(
                lambda: self._generation != generation or self._arrived >= self._threads, wait_limit(self._timeout())
            ):
                raise Timeout("parameter server: a thread of this rank did not join the recovery from a rank failure")
            if self._generation == generation:
                try:
                    self._regroup()
                    for connect in self._connects:
                        connect()
                except BaseException as error:
                    self._error = error
                self._arrived, self._generation = 0, generation + 1
                self._changed.notify_all()
            if self._error:
                raise self._error

"""Where the threads of a rank come when other ranks are lost."""

import threading
from collections.abc import Callable

from ..base.arguments import wait_limit
from ..errors import Timeout


class Meeting:
    """Once all threads that use the communicator have come, one of them makes another one, and all go on.

    regroup: makes it. patience: f(), seconds that a thread waits for the others.
    """

    def __init__(self, regroup: Callable[[], None], patience: Callable[[], float]) -> None:
        self._regroup, self._patience = regroup, patience
        self._changed = threading.Condition()
        self._threads = self._here = self._times = 0
        self._connects: list[Callable[[], None]] = []
        self._error: BaseException | None = None

    def join(self, connect: Callable[[], None]) -> None:
        """One thread more uses it. connect: called after each regrouping, to use the new one."""
        with self._changed:
            self._threads += 1
            self._connects.append(connect)

    def leave(self) -> None:
        """One less."""
        with self._changed:
            self._threads -= 1
            self._changed.notify_all()

    def come(self) -> None:
        """Returns when ranks that are left have regrouped. Raises what went wrong in that."""
        with self._changed:
            times = self._times
            self._here += 1
            if not self._changed.wait_for(
                lambda: self._times != times or self._here >= self._threads, wait_limit(self._patience())
            ):
                raise Timeout("parameter server: a thread of this rank did not join the recovery from a rank failure")
            if self._times == times:
                try:
                    self._regroup()
                    for connect in self._connects:
                        connect()
                except BaseException as error:
                    self._error = error
                self._here, self._times = 0, times + 1
                self._changed.notify_all()
            if self._error:
                raise self._error

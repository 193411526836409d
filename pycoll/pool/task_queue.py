"""The tasks of a pool that wait for a worker. Nothing here communicates."""

import threading
from collections import deque
from collections.abc import Sequence

from ..errors import PeerFailed
from .task import Task


class TaskQueue:
    """Shared by whoever submits and the master's threads, one a worker.

    workers: how many live. room: put() waits while so many tasks do.
    """

    def __init__(self, workers: int, room: int) -> None:
        self.workers = workers
        self._all, self._room = workers, room
        self._tasks: deque[Task] = deque()
        self._changed = threading.Condition()  # and the lock of all that is here
        self._batches = 0  # that workers have and have not answered
        self._closed = False

    def put(self, task: Task, waits: bool) -> None:
        """Waits for room if it `waits`. Raises RuntimeError after close(), PeerFailed if no worker lives."""
        with self._changed:
            if waits:
                self._changed.wait_for(lambda: len(self._tasks) < self._room or self._closed or not self.workers)
            self.check_open()
            if not self.workers:
                raise PeerFailed(f"TaskPool: none of its {self._all} workers is left")
            self._tasks.append(task)
            self._changed.notify_all()

    def check_open(self) -> None:
        """Raises RuntimeError after close()."""
        if self._closed:
            raise RuntimeError("cannot submit to a TaskPool that is shut down")

    def take(self, most: int, seconds: float) -> list[Task]:
        """A batch for a worker: `most` tasks, or its share of what waits; empty if none came within `seconds`."""
        with self._changed:
            self._changed.wait_for(lambda: self._tasks or self._ended(), seconds)
            most = min(most, -(-len(self._tasks) // max(self.workers, 1)))
            batch: list[Task] = []
            while self._tasks and len(batch) < most and not (batch and (self._tasks[0].alone or batch[0].alone)):
                task = self._tasks.popleft()
                if task.future.running() or task.future.set_running_or_notify_cancel():
                    batch.append(task)
            self._batches += bool(batch)
            self._changed.notify_all()
            return batch

    def answered(self, rest: Sequence[Task] = ()) -> None:
        """A batch is done but for `rest`, which go to the head of the queue."""
        with self._changed:
            self._batches -= 1
            self._tasks.extendleft(reversed(rest))
            self._changed.notify_all()

    def divide(self, batch: list[Task], error: BaseException) -> None:
        """What failed as a whole is tried again, each task in a batch of its own; what was alone fails."""
        if len(batch) == 1:
            batch[0].fail(error)
            self.answered()
            return
        for task in batch:
            task.alone = True
        self.answered(batch)

    def lose(self, batches: Sequence[list[Task]]) -> tuple[int, list[Task]]:
        """A worker has died with these. How many of their tasks go to others, and those that fail.

        It had begun the first batch; a task alone in it fails if it has cost more workers than it may.
        """
        with self._changed:
            self.workers -= 1
            begun = batches[0] if batches else []
            for task in begun:
                task.deaths -= 1
            lost = [task for batch in batches for task in batch]
            # Of several, any may be the one that it died of.
            guilty = begun if len(begun) == 1 and begun[0].deaths < 0 else []
            again = [task for task in lost if self.workers and task not in guilty]
            for task in again:
                task.alone = True
            failed = [task for task in lost if task not in again]
            self._tasks.extendleft(reversed(again))
            if not self.workers:
                failed += self._tasks
                self._tasks.clear()
            self._batches -= len(batches)
            self._changed.notify_all()
        return len(again), failed

    def close(self, cancel: bool) -> None:
        """No task is taken any more. cancel: those that wait are cancelled, but not what a dead worker had begun."""
        with self._changed:
            self._closed = True
            if cancel:
                cancelled = [task for task in self._tasks if task.future.cancel()]
                self._tasks = deque(task for task in self._tasks if not task.future.cancelled())
                for task in cancelled:
                    task.future.set_running_or_notify_cancel()  # whoever waits for it goes on
            self._changed.notify_all()

    def ended(self) -> bool:
        """True if nothing will be done any more: nobody dies with a task that another would have to take."""
        with self._changed:
            return self._ended()

    def _ended(self) -> bool:
        return self._closed and not self._tasks and not self._batches


__all__ = ["TaskQueue"]

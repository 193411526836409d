"""The tasks of a pool that wait for a worker. Nothing here communicates."""

import threading
from collections import deque
from collections.abc import Sequence

from ..errors import PeerFailed
from .task import Task


class TaskQueue:
    """A queue of tasks that is shared by the submitting threads and the master's threads, one for each worker.

    workers: the number of live workers. capacity: put() blocks while this many tasks are queued.
    """

    def __init__(self, workers: int, capacity: int) -> None:
        self.workers = workers
        self._initial_workers, self._capacity = workers, capacity
        self._tasks: deque[Task] = deque()
        self._condition = threading.Condition()  # Its lock guards all attributes.
        self._batches_in_flight = 0  # how many are in flight
        self._closed = False

    def put(self, task: Task, waits: bool) -> None:
        """Queues a task, first waiting for room if `waits`.

        Raises RuntimeError after close(), and PeerFailed if no worker is alive.
        """
        with self._condition:
            if waits:
                self._condition.wait_for(lambda: len(self._tasks) < self._capacity or self._closed or not self.workers)
            self.check_open()
            if not self.workers:
                raise PeerFailed(f"TaskPool: none of its {self._initial_workers} workers is left")
            self._tasks.append(task)
            self._condition.notify_all()

    def check_open(self) -> None:
        """Raises RuntimeError after close()."""
        if self._closed:
            raise RuntimeError("cannot submit to a TaskPool that is shut down")

    def take(self, most: int, seconds: float) -> list[Task]:
        """Returns a worker's next batch: at most `most` tasks, and at most one worker's even share of the queue.

        The batch is empty if no task arrives within `seconds`.
        """
        with self._condition:
            self._condition.wait_for(lambda: self._tasks or self._ended(), seconds)
            most = min(most, -(-len(self._tasks) // max(self.workers, 1)))
            batch: list[Task] = []
            while self._tasks and len(batch) < most and not (batch and (self._tasks[0].alone or batch[0].alone)):
                task = self._tasks.popleft()
                if task.future.running() or task.future.set_running_or_notify_cancel():
                    batch.append(task)
            self._batches_in_flight += bool(batch)
            self._condition.notify_all()
            return batch

    def answered(self, rest: Sequence[Task] = ()) -> None:
        """Marks a batch as answered, and puts its unfinished tasks, `rest`, back at the head of the queue."""
        with self._condition:
            self._batches_in_flight -= 1
            self._tasks.extendleft(reversed(rest))
            self._condition.notify_all()

    def divide(self, batch: list[Task], error: BaseException) -> None:
        """Handles a batch that failed as a whole, by requeueing its tasks so that each is sent in a batch of its own.

        If the batch has only one task, that task fails with `error` instead.
        """
        if len(batch) == 1:
            batch[0].fail(error)
            self.answered()
            return
        for task in batch:
            task.alone = True
        self.answered(batch)

    def lose(self, batches: Sequence[list[Task]]) -> tuple[int, list[Task]]:
        """Handles the death of a worker, given its unanswered batches, of which it is assumed to have begun the first.

        Returns the number of requeued tasks, and the tasks that the caller must fail. A task fails if it was alone in
        the first batch and has used up its retries. If no worker is left, all tasks fail, including the queued ones.
        """
        with self._condition:
            self.workers -= 1
            begun = batches[0] if batches else []
            for task in begun:
                task.deaths -= 1
            lost = [task for batch in batches for task in batch]
            # In a batch of several tasks, it is unknown which one killed the worker.
            exhausted = begun if len(begun) == 1 and begun[0].deaths < 0 else []
            requeued = [task for task in lost if self.workers and task not in exhausted]
            for task in requeued:
                task.alone = True
            failed = [task for task in lost if task not in requeued]
            self._tasks.extendleft(reversed(requeued))
            if not self.workers:
                failed += self._tasks
                self._tasks.clear()
            self._batches_in_flight -= len(batches)
            self._condition.notify_all()
        return len(requeued), failed

    def close(self, cancel: bool) -> None:
        """Refuses further tasks.

        cancel: whether to cancel the queued ones, except those that a dead worker had begun.
        """
        with self._condition:
            self._closed = True
            if cancel:
                cancelled = [task for task in self._tasks if task.future.cancel()]
                self._tasks = deque(task for task in self._tasks if not task.future.cancelled())
                for task in cancelled:
                    task.future.set_running_or_notify_cancel()  # This wakes the future's waiters.
            self._condition.notify_all()

    def ended(self) -> bool:
        """Returns whether the queue is closed and empty, and no batch is in flight that a death could requeue."""
        with self._condition:
            return self._ended()

    def _ended(self) -> bool:
        return self._closed and not self._tasks and not self._batches_in_flight


__all__ = ["TaskQueue"]

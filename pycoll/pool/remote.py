"""The master's side of one worker: a thread that sends it batches of tasks and collects their outcomes."""

from collections import deque

import numpy as np

from ..base.logger import log
from ..base.threads import start_thread
from ..comm import Communicator
from ..errors import PeerFailed, Timeout
from ..runtime.messages.pickling import dumps, loads
from ..runtime.messages.requests import Requester, announce
from .outcome import Raised, RetryOn
from .task import Task, next_batch_size
from .task_queue import TaskQueue

_MAX_PIPELINED_BYTES = 4096  # A batch up to this size is sent before the last is answered, since it cannot block.
_IDLE_CHECK_INTERVAL = 1.0  # seconds between two checks that an idle worker is alive


class RemoteWorker:
    """The master's proxy for one worker. pair: a communicator of only the master (rank 0) and that worker (rank 1).

    Each worker has its own such communicator, so its death does not break those of the other workers.
    """

    def __init__(self, pair: Communicator, tasks: TaskQueue, retries: int, retry_on: RetryOn) -> None:
        self.done = 0  # the number of answered tasks
        self.is_dead = False
        self.pair, self._tasks, self._retry_options = pair, tasks, (retries, retry_on)
        self._rank = pair.world_rank(1)
        self._requests = Requester(pair, 1)
        self._batch_size = 1  # of its next batch
        self._unanswered_batches: deque[list[Task]] = deque()  # batches that it has not answered
        self.thread = start_thread(f"TaskPool: master of rank {self._rank}", self._run)

    def _run(self) -> None:
        try:
            with self._requests.heartbeats():
                while not self._tasks.ended():
                    self._send_batches()
                    if self._unanswered_batches:
                        self._receive_reply()
                    else:
                        self._requests.next(0)  # raises if the worker has died
            self._requests.send(dumps(None))
            if self._requests.next(self.pair.timeout) is None:
                raise Timeout(f"rank {self._rank} did not end within {self.pair.timeout:g} s")
            self.pair.close()
        except BaseException as error:
            self._mark_dead(error)

    def _send_batches(self) -> None:
        """Keeps two batches in flight, so that the worker need not wait for the next one."""
        while len(self._unanswered_batches) < 2 and (
            batch := self._tasks.take(self._batch_size, 0 if self._unanswered_batches else _IDLE_CHECK_INTERVAL)
        ):
            self._unanswered_batches.append(batch)
            message = self._pack(batch)
            if message is None:
                continue
            if len(self._unanswered_batches) > 1 and message.size > _MAX_PIPELINED_BYTES:
                self._receive_reply()
            self._requests.send(message)

    def _pack(self, batch: list[Task]) -> np.ndarray | None:
        """Pickles `batch`, which must be the last of the unanswered batches, and returns the message.

        Returns None if pickling fails. A single task then fails; several are requeued to be sent one at a time.
        """
        try:
            message = dumps(([task.call for task in batch], *self._retry_options))
        except Exception as error:
            self._unanswered_batches.pop()
            self._tasks.divide(batch, error)
            return None
        for task in batch:
            task.rank, task.nbytes = self._rank, message.size / len(batch)
        return message

    def _receive_reply(self) -> None:
        """Waits for the reply to the oldest batch, finishes the tasks that it answers, and requeues the others."""
        message = self._requests.next()
        assert message is not None
        batch = self._unanswered_batches[0]
        try:
            seconds, outcomes = loads(message.content)
        except Exception as error:  # cannot be unpickled
            seconds, outcomes = 0.0, Raised(error)
        if isinstance(outcomes, Raised):
            self._unanswered_batches.popleft()
            self._tasks.divide(batch, outcomes.on(self._rank))
            return
        done = batch[: len(outcomes)]
        for task, outcome in zip(done, outcomes, strict=True):
            task.nbytes += message.content.size / len(done)
            task.finish(outcome)
        self.done += len(done)
        self._batch_size = next_batch_size(len(done), seconds, sum(task.nbytes for task in done), self._batch_size)
        self._unanswered_batches.popleft()
        self._tasks.answered(batch[len(outcomes) :])

    def _mark_dead(self, error: BaseException) -> None:
        """Marks the worker as dead, and requeues its unanswered tasks for the other workers, or fails them."""
        self.is_dead = True
        requeued, failed = self._tasks.lose(self._unanswered_batches)
        log.warning("TaskPool: rank %d failed, reassigning %d of its tasks: %s", self._rank, requeued, error)
        for task in failed:
            task.fail(PeerFailed(f"TaskPool: rank {self._rank} failed: {error}", self._rank))
        announce(self.pair, error)


__all__ = ["RemoteWorker"]

"""The master's side of one worker: a thread that hands out batches of tasks and takes what came of them."""

from collections import deque

import numpy as np

from ..base.logger import log
from ..base.threads import start_thread
from ..comm import Communicator
from ..errors import PeerFailed, Timeout
from ..runtime.messages.pickling import dumps, loads
from ..runtime.messages.requests import Requester, announce
from .outcome import Raised, RetryOn
from .task import Task, as_many
from .task_queue import TaskQueue

_AHEAD = 4096  # bytes a batch may have to be sent before the one before is answered: no send of it has to wait
_IDLE = 1.0  # seconds between two looks at whether a worker lives that has nothing to do


class RemoteWorker:
    """Rank 1 of `pair`, whose rank 0 is the master: when it dies, the other workers' communicators live."""

    def __init__(self, pair: Communicator, tasks: TaskQueue, retries: int, retry_on: RetryOn) -> None:
        self.done = 0  # tasks
        self.is_dead = False
        self.pair, self._tasks, self._how = pair, tasks, (retries, retry_on)
        self._rank = pair.world_rank(1)
        self._requests = Requester(pair, 1)
        self._size = 1  # of its next batch
        self._out: deque[list[Task]] = deque()  # batches that it has not answered
        self.thread = start_thread(f"TaskPool: master of rank {self._rank}", self._attend)

    def _attend(self) -> None:
        try:
            with self._requests.heartbeats():
                while not self._tasks.ended():
                    self._hand_out()
                    if self._out:
                        self._take_reply()
                    else:
                        self._requests.next(0)  # raises if the worker has died
            self._requests.send(dumps(None))
            if self._requests.next(self.pair.timeout) is None:
                raise Timeout(f"rank {self._rank} did not end within {self.pair.timeout:g} s")
            self.pair.close()
        except BaseException as error:
            self._mark_dead(error)

    def _hand_out(self) -> None:
        """Two batches are under way, so that the worker need not wait for the next one."""
        while len(self._out) < 2 and (batch := self._tasks.take(self._size, 0 if self._out else _IDLE)):
            self._out.append(batch)
            message = self._pack(batch)
            if message is None:
                continue
            if len(self._out) > 1 and message.size > _AHEAD:
                self._take_reply()
            self._requests.send(message)

    def _pack(self, batch: list[Task]) -> np.ndarray | None:
        """The newest batch; None if a call cannot be pickled: it fails, the others go back."""
        try:
            message = dumps(([task.call for task in batch], *self._how))
        except Exception as error:
            self._out.pop()
            self._tasks.divide(batch, error)
            return None
        for task in batch:
            task.rank, task.nbytes = self._rank, message.size / len(batch)
        return message

    def _take_reply(self) -> None:
        """Waits for the reply to the oldest batch: outcomes of its first tasks; the others go back."""
        message = self._requests.next()
        assert message is not None
        batch = self._out[0]
        try:
            seconds, outcomes = loads(message.content)
        except Exception as error:  # cannot be unpickled
            seconds, outcomes = 0.0, Raised(error)
        if isinstance(outcomes, Raised):
            self._out.popleft()
            self._tasks.divide(batch, outcomes.on(self._rank))
            return
        done = batch[: len(outcomes)]
        for task, outcome in zip(done, outcomes, strict=True):
            task.nbytes += message.content.size / len(done)
            task.finish(outcome)
        self.done += len(done)
        self._size = as_many(len(done), seconds, sum(task.nbytes for task in done), self._size)
        self._out.popleft()
        self._tasks.answered(batch[len(outcomes) :])

    def _mark_dead(self, error: BaseException) -> None:
        """What the worker had not answered goes to the others."""
        self.is_dead = True
        again, failed = self._tasks.lose(self._out)
        log.warning("TaskPool: rank %d failed, reassigning %d of its tasks: %s", self._rank, again, error)
        for task in failed:
            task.fail(PeerFailed(f"TaskPool: rank {self._rank} failed: {error}", self._rank))
        announce(self.pair, error)


__all__ = ["RemoteWorker"]

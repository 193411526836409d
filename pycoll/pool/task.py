"""A task of a pool, which is a queued or running call, and the size of the batches in which tasks are sent."""

from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

from ..base.logger import log
from .outcome import Call, Outcome

TARGET_BATCH_SECONDS = 0.002  # a hundred times as long as it takes to send a batch
MAX_BATCH_BYTES = 4 << 20  # of a batch together with its reply
MAX_BATCH_TASKS = 16384


@dataclass(eq=False)
class Task:
    call: Call
    future: Future[Any]
    deaths: int  # how many more deaths of its worker it may be retried after
    alone: bool = False  # whether it needs a batch of its own
    nbytes: float = 0.0  # its share of the bytes of its batch and the reply
    rank: int = 0  # the worker that has it, or had it last

    def finish(self, outcome: Outcome) -> None:
        """Sets the future's result or exception from the call's outcome."""
        succeeded, value = outcome
        try:
            if succeeded:
                self.future.set_result(value)
            else:
                self.future.set_exception(value.on(self.rank))
        except BaseException:  # concurrent.futures lets a callback's SystemExit and the like through.
            log.exception("TaskPool: a callback of a future raised")

    def fail(self, error: BaseException) -> None:
        """Sets the future's exception, unless it was cancelled."""
        if self.future.running() or self.future.set_running_or_notify_cancel():
            self.future.set_exception(error)


def next_batch_size(done: int, seconds: float, nbytes: float, before: int) -> int:
    """Returns the number of tasks for the next batch, given that `done` tasks took `seconds` and `nbytes` bytes.

    The result is at most four times `before`, the previous batch size.
    """
    fit = min(TARGET_BATCH_SECONDS / max(seconds, 1e-9), MAX_BATCH_BYTES / max(nbytes, 1))
    return min(max(int(done * fit), 1), 4 * before, MAX_BATCH_TASKS)

"""How long the master waits for a worker that is stopped or cut off: not long, as long as another can do its tasks."""

import time
from collections.abc import Sequence

from ..comm.internal import is_silent, shorten_patience
from .remote import RemoteWorker

_LOOK = 0.25  # seconds between two looks at the workers


def watch_silences(workers: Sequence[RemoteWorker]) -> None:
    """Runs until all workers have ended.

    A master that hears no worker may be the one that is cut off. When an outage ends, workers are heard one after the
    other, so the short patience begins anew.
    """
    none_heard = -float("inf")  # when it was last so
    while working := [worker for worker in workers if worker.thread.is_alive()]:
        left = [worker for worker in workers if not worker.is_dead]  # One that was let go counts as heard.
        if all(worker in working and is_silent(worker.pair, 1) for worker in left):
            none_heard = time.monotonic()
        for worker in working:
            shorten_patience(worker.pair, time.monotonic() - none_heard if len(left) > 1 else 0)
        working[0].thread.join(_LOOK)


__all__ = ["watch_silences"]

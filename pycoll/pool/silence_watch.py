"""Shortens the master's timeout for a stopped or unreachable worker, as long as another worker can do its tasks."""

import time
from collections.abc import Sequence

from ..comm.internal import is_silent, shorten_patience
from .remote import RemoteWorker

_POLL_INTERVAL = 0.25  # seconds between two checks of the workers


def watch_silences(workers: Sequence[RemoteWorker]) -> None:
    """Adjusts the timeout of each worker's communicator, until all workers have ended.

    If all workers are silent, the master itself may be cut off, so the long timeout applies. After such an outage,
    workers reconnect one by one, so the short timeout is counted from the end of the outage.
    """
    all_silent_at = -float("inf")  # when all workers were last silent
    while working := [worker for worker in workers if worker.thread.is_alive()]:
        alive = [worker for worker in workers if not worker.is_dead]  # A released one does not count as silent.
        if all(worker in working and is_silent(worker.pair, 1) for worker in alive):
            all_silent_at = time.monotonic()
        for worker in working:
            shorten_patience(worker.pair, time.monotonic() - all_silent_at if len(alive) > 1 else 0)
        working[0].thread.join(_POLL_INTERVAL)


__all__ = ["watch_silences"]

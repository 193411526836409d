"""Completes the futures of operations, so that their callbacks run even if no thread waits for the Work."""

import os
import queue
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import torch

from ..base.threads import start_thread
from ..comm.lifetime import forked
from ..runtime.torch_internals.futures import refuse_waits

_STALL_SECONDS = 0.002  # A second thread starts if no waiting future completes in this time.


class Completions:
    """Completes futures one after the other on a shared thread, where their callbacks run.

    A callback may wait for a future that is queued behind its own. So if no future completes for a while, another
    thread starts. That interval doubles with each thread, since callbacks may simply be slow.
    """

    def __init__(self) -> None:
        self._reset()
        os.register_at_fork(after_in_child=self._reset_after_fork)

    def _reset_after_fork(self) -> None:
        """Resets the state in a forked child, which has none of the parent's completion threads."""
        if self._unfinished_future_ids:
            refuse_waits(forked)
        self._reset()

    def _reset(self) -> None:
        self._queued_futures: queue.SimpleQueue[tuple[torch.futures.Future[None], torch.device | None]] = (
            queue.SimpleQueue()
        )
        # Nothing here waits for a lock, whose holder a signal handler might have interrupted.
        self._thread_count = self._completed_count = 0
        self._outstanding_tokens: list[None] = []  # One item for each future that needs a thread, or has one.
        # It has an item if futures outnumber threads.
        self._backlog_signal: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._watcher_started = threading.Lock()  # The thread that starts _add_threads_on_stall() takes it for good.
        # Futures' ids, from complete_after() until their callbacks have run.
        self._unfinished_future_ids: set[int] = set()

    def complete_after(
        self, works: Sequence[Any], future: torch.futures.Future[None], device: torch.device | None
    ) -> None:
        """Queues `future` for completion once all of the communicator's `works` have ended."""
        self._unfinished_future_ids.add(id(future))
        when_done(works, partial(self.complete, future, device))

    def complete(self, future: torch.futures.Future[None], device: torch.device | None = None) -> None:
        """Queues the future to be completed on another thread.

        device: one of the future's CUDA devices, if it has any. It becomes that thread's current device.
        """
        self._outstanding_tokens.append(None)
        self._queued_futures.put((future, device))
        if self._has_backlog() and self._backlog_signal.empty():
            self._backlog_signal.put(None)
        if self._watcher_started.acquire(blocking=False):
            start_thread("watch over futures", self._add_threads_on_stall)

    def _has_backlog(self) -> bool:
        return len(self._outstanding_tokens) > self._thread_count

    def _add_threads_on_stall(self) -> None:
        """Starts another completion thread whenever the waiting futures make no progress."""
        while True:
            self._backlog_signal.get()
            while self._has_backlog():
                completed = self._completed_count
                if self._thread_count:
                    time.sleep(_STALL_SECONDS * 2 ** (self._thread_count - 1))
                if self._has_backlog() and self._completed_count == completed:
                    self._thread_count += 1
                    start_thread("completion of futures", self._complete_queued_futures)

    def _complete_queued_futures(self) -> None:
        while True:
            future, device = self._queued_futures.get()
            if device is not None:
                # Around callbacks torch goes back to the thread's device, which would make a context on device 0.
                with suppress(RuntimeError):  # The device has failed, and the future will say so.
                    torch.cuda.set_device(device)
            future.set_result(None)
            self._unfinished_future_ids.discard(id(future))
            del future  # This frees its tensors.
            self._outstanding_tokens.pop()
            self._completed_count += 1


def when_done(works: Sequence[Any], call: Callable[[], None]) -> None:
    """Calls `call` once all of the communicator's `works` have ended.

    It runs on the thread that ends the last of them, or at once if all have ended already.
    """
    for i in reversed(range(len(works))):  # The last in the list usually ends last.
        if not works[i].done():
            works[i]._when_done(partial(when_done, works[:i], call))
            return
    call()


completions = Completions()

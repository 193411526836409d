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

    A callback may wait for a future that is queued after it. So if none completes for a while, another thread starts.
    That interval doubles with each thread, since callbacks may simply be slow.
    """

    def __init__(self) -> None:
        self._reset()
        os.register_at_fork(after_in_child=self._reset_after_fork)

    def _reset_after_fork(self) -> None:
        """Resets the state in a forked child, which has none of the threads."""
        if self._unfinished:
            refuse_waits(forked)
        self._reset()

    def _reset(self) -> None:
        self._waiting: queue.SimpleQueue[tuple[torch.futures.Future[None], torch.device | None]] = queue.SimpleQueue()
        # Nothing here waits for a lock, whose holder a signal handler might have interrupted.
        self._threads = self._completed = 0
        self._outstanding: list[None] = []  # One item for each future that needs a thread, or has one.
        # It has an item if futures outnumber threads.
        self._backlog_signal: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._watcher_started = threading.Lock()  # The thread that starts _watch() takes it for good.
        self._unfinished: set[int] = set()  # Futures' ids, from complete_after() until their callbacks have run.

    def complete_after(
        self, works: Sequence[Any], future: torch.futures.Future[None], device: torch.device | None
    ) -> None:
        """Calls complete() once all of the core's works have ended."""
        self._unfinished.add(id(future))
        when_done(works, partial(self.complete, future, device))

    def complete(self, future: torch.futures.Future[None], device: torch.device | None = None) -> None:
        """Queues the future to be completed on another thread. device: one of its CUDA devices, if it has any."""
        self._outstanding.append(None)
        self._waiting.put((future, device))
        if self._has_backlog() and self._backlog_signal.empty():
            self._backlog_signal.put(None)
        if self._watcher_started.acquire(blocking=False):
            start_thread("watch over futures", self._watch)

    def _has_backlog(self) -> bool:
        return len(self._outstanding) > self._threads

    def _watch(self) -> None:
        """Starts another completion thread whenever the waiting futures make no progress."""
        while True:
            self._backlog_signal.get()
            while self._has_backlog():
                completed = self._completed
                if self._threads:
                    time.sleep(_STALL_SECONDS * 2 ** (self._threads - 1))
                if self._has_backlog() and self._completed == completed:
                    self._threads += 1
                    start_thread("completion of futures", self._serve)

    def _serve(self) -> None:
        while True:
            future, device = self._waiting.get()
            if device is not None:
                # Around callbacks torch goes back to the thread's device, which would make a context on device 0.
                with suppress(RuntimeError):  # The device has failed, and the future will say so.
                    torch.cuda.set_device(device)
            future.set_result(None)
            self._unfinished.discard(id(future))
            del future  # This frees its tensors.
            self._outstanding.pop()
            self._completed += 1


def when_done(works: Sequence[Any], call: Callable[[], None]) -> None:
    """Calls `call` once all of the core's works have ended: on the thread that ends the last, or at once."""
    for i in reversed(range(len(works))):  # The last in the list usually ends last.
        if not works[i].done():
            works[i]._when_done(partial(when_done, works[:i], call))
            return
    call()


completions = Completions()

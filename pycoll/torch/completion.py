"""Futures of operations are completed here, so that their callbacks run without anybody waiting for the Work."""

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

_PATIENCE = 0.002  # seconds with futures to complete, and none completed, until a second thread comes


class Completions:
    """Completes futures one after the other, on a thread that all share: their callbacks run there.

    A callback may wait for a future that is behind it. So where none gets done for a while another thread comes to
    help; each of them doubles the while, as callbacks may as well be slow.
    """

    def __init__(self) -> None:
        self._begin()
        os.register_at_fork(after_in_child=self._begin_in_fork)

    def _begin_in_fork(self) -> None:
        """No thread of ours is there."""
        if self._unfinished:
            refuse_waits(forked)
        self._begin()

    def _begin(self) -> None:
        self._waiting: queue.SimpleQueue[tuple[torch.futures.Future[None], torch.device | None]] = queue.SimpleQueue()
        # Nothing here waits for a lock, whose holder a signal handler might have interrupted.
        self._threads = self._completed = 0
        self._open: list[None] = []  # one for each future that needs a thread, or has one
        self._behind: queue.SimpleQueue[None] = queue.SimpleQueue()  # not empty where they outnumber the threads
        self._watched = threading.Lock()  # taken for good by whoever starts the watch
        self._unfinished: set[int] = set()  # the ids of futures, from complete_after() until their callbacks have run

    def complete_after(
        self, works: Sequence[Any], future: torch.futures.Future[None], device: torch.device | None
    ) -> None:
        """complete(), once all of the core's works have ended."""
        self._unfinished.add(id(future))
        when_done(works, partial(self.complete, future, device))

    def complete(self, future: torch.futures.Future[None], device: torch.device | None = None) -> None:
        """Soon, on another thread. device: a CUDA device of the future's, if it has any."""
        self._open.append(None)
        self._waiting.put((future, device))
        if self._is_behind() and self._behind.empty():
            self._behind.put(None)
        if self._watched.acquire(blocking=False):
            start_thread("watch over futures", self._watch)

    def _is_behind(self) -> bool:
        return len(self._open) > self._threads

    def _watch(self) -> None:
        """Starts the threads."""
        while True:
            self._behind.get()
            while self._is_behind():
                completed = self._completed
                if self._threads:
                    time.sleep(_PATIENCE * 2 ** (self._threads - 1))
                if self._is_behind() and self._completed == completed:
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
            del future  # with its tensors
            self._open.pop()
            self._completed += 1


def when_done(works: Sequence[Any], call: Callable[[], None]) -> None:
    """Calls it once all of the core's works have ended, on the thread that ends the last, or at once."""
    for i in reversed(range(len(works))):  # the last one to end is mostly the last
        if not works[i].done():
            works[i]._when_done(partial(when_done, works[:i], call))
            return
    call()


completions = Completions()

"""Threads that work for a rank beside the program's own."""

import functools
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, ParamSpec

from ..errors import TransportError

P = ParamSpec("P")

#: The advice when a thread cannot start. The system does not say which of these limits was reached.
THREAD_LIMITS = "wanted a higher `ulimit -u`, pids.max of the cgroup, or `ulimit -v`"


def start_thread(caller: str, work: Callable[[], object]) -> threading.Thread:
    """Starts a thread named `caller` that runs `work`. It is a daemon, so a failing program does not wait for it.

    It has the caller's CUDA device in torch, so that its tensors make no context on device 0, which may be another
    rank's. Raises TransportError where the system gives no thread.
    """
    cuda: Any = sys.modules.get("torch.cuda")
    device = cuda.current_device() if getattr(cuda, "is_initialized", bool)() else 0

    def run() -> None:
        if device:  # 0 is every thread's at first, also where the program has not chosen yet.
            with suppress(RuntimeError):  # The device has failed, which its next use will say.
                cuda.set_device(device)
        work()

    thread = threading.Thread(target=run, name=caller, daemon=True)
    try:
        thread.start()
    except RuntimeError as error:
        raise TransportError(f"{caller} could not start its thread: {error}; {THREAD_LIMITS}") from error
    return thread


def once[**P](function: Callable[P, None]) -> Callable[P, None]:
    """Decorates a function that is to succeed only once for the same arguments, such as one that patches a library.

    Ranks may be threads. Unlike with functools.cache alone, one that comes during another's call waits for its end.
    """
    cached: Any = functools.cache(function)
    locks: dict[int, threading.Lock] = {}  # By process, since a fork lacks the thread that may hold its parent's.

    @functools.wraps(cached)
    def call(*args: P.args, **kwargs: P.kwargs) -> None:
        with locks.setdefault(os.getpid(), threading.Lock()):
            cached(*args, **kwargs)

    return call


class PerProcess[T]:
    """Holds an object that has threads and sockets. A fork has none of its threads, so it calls `abandon` on it."""

    def __init__(self, abandon: Callable[[T], object]) -> None:
        self.made: T | None = None
        self._abandon, self._lock = abandon, threading.Lock()
        os.register_at_fork(after_in_child=self._forget)

    def get(self, make: Callable[[], T]) -> T:
        with self._lock:
            self.made = self.made or make()
            return self.made

    def _forget(self) -> None:
        made, self.made, self._lock = self.made, None, threading.Lock()
        if made:
            with suppress(OSError):
                self._abandon(made)

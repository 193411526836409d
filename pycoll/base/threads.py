"""Helpers for a rank's background threads, which are safe with CUDA and with forks."""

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

    The thread inherits the calling thread's current CUDA device in torch, so that it creates no CUDA context on device
    0, which may be another rank's GPU. Raises TransportError if the thread cannot be started.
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
    """Decorates a function so that, once a call has succeeded, later calls with the same arguments do nothing.

    It is meant for functions that patch a library. Unlike functools.cache alone, it makes a thread wait while another
    thread's call is running, which matters when ranks are threads.
    """
    cached: Any = functools.cache(function)
    locks: dict[int, threading.Lock] = {}  # By process, since a fork lacks the thread that may hold its parent's.

    @functools.wraps(cached)
    def call(*args: P.args, **kwargs: P.kwargs) -> None:
        with locks.setdefault(os.getpid(), threading.Lock()):
            cached(*args, **kwargs)

    return call


class PerProcess[T]:
    """Holds a lazily created object that owns threads or sockets. Each process gets its own.

    A forked child has none of the object's threads, so it calls `abandon` on the inherited object and forgets it.
    """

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

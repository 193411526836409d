"""The communicators that a process has, and how they are closed when it ends."""

from __future__ import annotations

import os
import sys
import threading
import weakref
from typing import Any

from ..bootstrap import tcp_link
from ..errors import Error
from ..messages.requests import announce

#: Seconds that operations get at exit: nobody will look at them any more, but a message may still be on its way.
_LAST_SECONDS = 10.0

live: weakref.WeakSet[Any] = weakref.WeakSet()
_pid = 0  # of the process that made the last communicator


def register(comm: Any) -> None:
    """A child of multiprocessing that was forked runs nothing of atexit's, so it gets a finalizer instead."""
    global _pid
    if _pid != os.getpid():
        _pid = os.getpid()
        live.clear()  # Those of the parent are not this process's to close.
        if "multiprocessing.util" in sys.modules and sys.modules["multiprocessing"].parent_process():
            sys.modules["multiprocessing.util"].Finalize(None, _close_in_child, exitpriority=1)
    live.add(comm)


def forked() -> bool:
    """True in a fork of a rank, which is not a rank."""
    return _pid not in (0, os.getpid())


def close_all(error: BaseException | None) -> tuple[bool, bool]:
    """A program that ends with an exception tells its peers at once; any other waits for what is under way.

    Not for long: two ranks may each have a receive that the other will never serve. Returns whether all went well, and
    whether a communicator had failed.
    """
    healthy, failed = error is None, False
    for comm in list(live):
        try:
            if error is not None:
                announce(comm, error)
            failed |= comm.failed
            comm.timeout = min(comm.timeout, _LAST_SECONDS)
            comm.close()
        except Error:
            healthy = False
    tcp_link.linger()
    return healthy, failed


def _close_in_child() -> None:
    """Finalizers run before the child's threads are joined, and those may still communicate."""
    if all(thread.daemon or thread is threading.current_thread() for thread in threading.enumerate()):
        error = sys.exc_info()[1]
        close_all(error if isinstance(error, Exception) else None)

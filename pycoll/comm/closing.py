"""Closes communicators on a background thread, so that the caller does not wait for messages that may never come."""

import os
import threading
import time
from contextlib import suppress
from functools import partial
from typing import Any

from ..base.threads import start_thread
from ..errors import Error, TransportError
from ..runtime.monitor.events import EVENT, SEND

_POLL_SECONDS = 0.005  # between two checks for pending operations
_CLOSE_AFTER_ABORT_SECONDS = 0.2  # An aborted communicator gets this long to close.

#: The communicators that are being closed. Each has a lock, which is held until it is closed.
closing: dict[Any, threading.Lock] = {}
#: The communicators for which no closing thread could start. They stay open until the process ends.
unclosed: list[Any] = []
os.register_at_fork(after_in_child=closing.clear)
os.register_at_fork(after_in_child=unclosed.clear)


def has_collectives(comm: Any) -> bool:
    """Returns whether a collective may be queued or running."""
    state = comm._trace.state()
    return bool(state["queued"]) or any(kind < SEND for kind in state["under_way"][:: EVENT.itemsize])


def await_collectives(comm: Any) -> None:
    """Waits until no collective is queued or running. The collectives' own timeouts limit the wait.

    Point-to-point messages may still be pending afterwards.
    """
    idle_polls = 0  # A call is briefly invisible between the queue and its start, so one poll is not enough.
    while idle_polls < 2 and not comm._await_idle(_POLL_SECONDS):
        idle_polls = 0 if has_collectives(comm) else idle_polls + 1


def close_soon(comm: Any) -> None:
    """Closes the communicator: at once if it is idle and this is the main thread, else in the background.

    Any thread may call this, including the communicator's own worker thread, which would deadlock in close().
    """
    is_main = threading.get_ident() == threading.main_thread().ident
    if is_main and comm._await_idle(0):
        _close(comm)
        return
    lock = threading.Lock()
    lock.acquire()
    if closing.setdefault(comm, lock) is not lock:
        return
    try:
        start_thread("pycoll closing", partial(_close_and_release, comm))
    except TransportError:  # No thread starts while the interpreter is finalizing.
        closing.pop(comm).release()
        unclosed.append(comm)


def _close(comm: Any) -> None:
    with suppress(Error, ReferenceError):  # The garbage collector clears the weak references of its parts first.
        comm.close()


def _close_and_release(comm: Any) -> None:
    try:
        await_collectives(comm)
        _close(comm)
    finally:
        closing.pop(comm).release()


def await_closed(seconds: float) -> None:
    """Waits for all communicators that are closing. Pending messages are aborted after `seconds` without traffic."""
    for comm in list(closing):
        await_collectives(comm)
    end = time.monotonic() + seconds
    for comm, lock in closing.copy().items():
        link, latest = comm._roster.tcp_link, time.monotonic() + comm.timeout
        before = link and link.carried
        while not lock.acquire(timeout=max(end - time.monotonic(), 0)):
            if before == (link and link.carried) or time.monotonic() > latest:
                comm._abort("has ended")
                # MPI cannot be finalized beside that thread, and its ranks wait for each other at exit anyway.
                lock.acquire(
                    timeout=min(comm.timeout, threading.TIMEOUT_MAX) if comm._link else _CLOSE_AFTER_ABORT_SECONDS
                )
                break
            before, end = link.carried, time.monotonic() + seconds

"""Closing in the background, for communicators whose owner must not wait for messages that may never come."""

import os
import threading
import time
from contextlib import suppress
from functools import partial
from typing import Any

from ..base.threads import start_thread
from ..errors import Error, TransportError
from ..runtime.monitor.events import EVENT, SEND

_LOOK = 0.005  # seconds between two looks at the operations under way
_GIVING_UP = 0.2  # seconds that a communicator gets to close once it has been aborted

#: The communicators that are being closed. Each has a lock, which is held until it is closed.
closing: dict[Any, threading.Lock] = {}
#: Those for which there was no thread. They stay open until the process ends.
unclosed: list[Any] = []
os.register_at_fork(after_in_child=closing.clear)
os.register_at_fork(after_in_child=unclosed.clear)


def has_collectives(comm: Any) -> bool:
    """Whether one may be queued or running."""
    state = comm._trace.state()
    return bool(state["queued"]) or any(kind < SEND for kind in state["under_way"][:: EVENT.itemsize])


def await_collectives(comm: Any) -> None:
    """Waits until none is queued or running, which their own deadlines ensure. Messages may stay open."""
    quiet = 0  # A call is invisible for a moment between the queue and its start, so one look is not enough.
    while quiet < 2 and not comm._await_idle(_LOOK):
        quiet = 0 if has_collectives(comm) else quiet + 1


def close_soon(comm: Any) -> None:
    """Any thread may call this, also the communicator's own, which could not wait for itself."""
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
    """Waits for all that are being closed. Messages get `seconds` while no data move."""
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
                lock.acquire(timeout=min(comm.timeout, threading.TIMEOUT_MAX) if comm._link else _GIVING_UP)
                break
            before, end = link.carried, time.monotonic() + seconds

"""The communicators that a process has, and how they are closed when it ends."""

from __future__ import annotations

import atexit
import os
import sys
import threading
import time
import weakref
from contextlib import suppress
from typing import Any

from ..bootstrap import tcp_link
from ..environment import launcher
from ..environment.rank_state import note_error
from ..errors import Error
from ..messages.agreement import headline
from ..messages.requests import announce
from ..trace.journal import journal
from ..trace.observer import observer

#: Seconds that operations get at exit while no data move. Nobody here will look at them, but a peer may need them.
_LAST_SECONDS = 10.0
_MOMENT = 0.01  # seconds, for operations that have had their time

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
    if guard := comm._settings.key.guard:
        guard.leave = _abort_all


def _abort_all(why: str) -> None:
    for comm in list(live):
        with suppress(Error):  # It has been closed meanwhile.
            comm._abort(f"has left the job, because {why}")


def forked() -> bool:
    """True in a fork of a rank, which is not a rank."""
    return _pid not in (0, os.getpid())


def close_all(error: BaseException | None) -> tuple[bool, bool]:
    """A program that ends with an exception tells its peers at once; any other waits for what is under way.

    Only while data move: two ranks may each have a receive that the other will never serve. Returns whether all went
    well, and whether a communicator had failed.
    """
    healthy, failed = error is None, False
    for comm in list(live):
        try:
            if error is not None:
                announce(comm, error)
            failed |= comm.failed
            comm.timeout = min(comm.timeout, _LAST_SECONDS if comm.failed or _await_idle(comm) else _MOMENT)
            comm.close()
        except Error:
            healthy = False
    tcp_link.linger()
    return healthy, failed


def _await_idle(comm: Any) -> bool:
    """Whether its operations have ended. On a slow link they get up to its timeout, as long as data move."""
    link, until = comm._roster.tcp_link, time.monotonic() + comm.timeout
    while True:
        before = link and link.carried
        if comm._await_idle(min(comm.timeout, _LAST_SECONDS)):
            return True
        if before == (link and link.carried) or time.monotonic() > until:
            return False


def _close_in_child() -> None:
    """Finalizers run before the child's threads are joined, and those may still communicate."""
    if all(thread.daemon or thread is threading.current_thread() for thread in threading.enumerate()):
        error = sys.exc_info()[1]
        close_all(error if isinstance(error, Exception) else None)


@atexit.register
def _leave() -> None:
    if forked():
        return
    error = getattr(sys, "last_value", None)
    if error is not None:
        journal().error = headline(error)
        note_error(journal().error)
    healthy, failed = close_all(error)
    if watching := observer():
        watching.end(healthy)
    launcher.finalize(healthy, failed)

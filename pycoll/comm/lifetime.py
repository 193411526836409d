"""Tracks this process's open communicators, and closes them when the process exits."""

from __future__ import annotations

import atexit
import ctypes
import functools
import os
import sys
import time
import weakref
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from ..base.uncaught import end_with, uncaught_exception
from ..errors import Error
from ..runtime.bootstrap import tcp_link
from ..runtime.environment import ancestors, launcher
from ..runtime.environment.rank_state import note_error
from ..runtime.messages.agreement import headline
from ..runtime.messages.requests import announce
from ..runtime.monitor.child_error import call_at_childs_end, childs_error
from ..runtime.monitor.journal import journal
from ..runtime.monitor.observer import observer
from .closing import await_closed, close_soon, closing, has_collectives, unclosed

if TYPE_CHECKING:
    from concurrent.futures import Future

#: Seconds that operations get at exit while no data move. This process will not read their results, but a peer may.
_LAST_SECONDS = 10.0
_BRIEF_WAIT_SECONDS = 0.01  # for operations that have been waited for already

live: weakref.WeakSet[Any] = weakref.WeakSet()
#: The communicators of torch process groups that were destroyed, but are still referenced.
destroyed: weakref.WeakSet[Any] = weakref.WeakSet()
_communicator_creator_pid = 0  # The process that made the last communicator.
_pid_with_groups = 0  # The process that made the last torch process group.


def register(comm: Any) -> None:
    """Registers a communicator to be closed at exit.

    A forked child of multiprocessing does not run its parent's exit handlers, so there a multiprocessing finalizer
    closes the communicators.
    """
    global _communicator_creator_pid
    if _communicator_creator_pid != os.getpid():
        _communicator_creator_pid = os.getpid()
        live.clear()  # Those of the parent are not this process's to close.
        call_at_childs_end(_close_in_child, priority=1)
    live.add(comm)
    if guard := comm._settings.key.guard:
        guard.leave = _abort_all


def live_as_group(comm: Any) -> None:
    """Gives the communicator the lifetime of a Gloo process group.

    Exit handlers can still use it, and garbage-collecting it does not wait for pending point-to-point messages.
    """
    global _pid_with_groups
    comm._group_creator_pid = _pid_with_groups = os.getpid()


def release(comm: Any) -> None:
    """Closes the communicator of a garbage-collected torch process group, but only in the process that created it."""
    if comm._group_creator_pid == os.getpid():
        close_soon(comm)


def _abort_all(why: str) -> None:
    for comm in list(live):
        with suppress(Error):  # It has been closed meanwhile.
            comm._abort(f"has left the job, because {why}")


def forked() -> bool:
    """Returns whether this process was forked from a rank. Such a child cannot use the rank's communicators."""
    return _communicator_creator_pid not in (0, os.getpid())


def refuse_fork(name: str, future: Future[Any] | None = None) -> None:
    """Raises Error if this process was forked from a rank, unless `future` is done.

    A forked child lacks the threads that complete operations, so it would wait forever.
    """
    if forked() and not (future and future.done()):
        raise Error(f"{name}: this process is a fork of a rank, and a fork of a rank is not a rank")


def announce_to_all(error: BaseException) -> None:
    """Aborts all communicators with the error that ends this process.

    Peers thus learn of the error before any exit handler blocks.
    """
    for comm in list(live):
        with suppress(Error):  # It has been closed.
            announce(comm, error)


def fail_at_exit(error: BaseException) -> None:
    """Makes the process shut down normally, but with exit code 1.

    It is for exit handlers, whose exceptions Python ignores.
    """
    end_with(error)
    if ancestors.is_fork() and "multiprocessing.util" in sys.modules:  # Its finalizers are the last that it runs.
        sys.modules["multiprocessing.util"].Finalize(None, _exit_from_child, exitpriority=-sys.maxsize)
    libc = ctypes.CDLL(None)  # Its handlers run when Python has flushed and closed the program's files.
    libc.__cxa_atexit(libc._exit, ctypes.c_void_p(1), None)


def _exit_from_child() -> None:
    sys.modules["multiprocessing.util"]._flush_std_streams()
    os._exit(1)


def close_all(error: BaseException | None) -> tuple[bool, bool]:
    """Closes all communicators at exit, and returns (healthy, failed).

    healthy is True if `error` is None and closing raised no error. failed is True if any communicator had failed.

    If the program ends with the exception `error`, the peers are told at once. Otherwise this waits for pending
    operations, but only while data is being transferred: two ranks may each have a receive that the other will never
    match.
    """
    healthy, failed = error is None, False
    # The garbage collector takes those that it finds out of `live`. Those that close in the background come first.
    for comm in sorted(dict.fromkeys([*live, *closing, *unclosed]), key=lambda comm: comm not in destroyed):
        try:
            if error is not None:
                announce(comm, error)
            failed |= comm.failed
            if comm in destroyed or _has_only_gloo_messages(comm):
                close_soon(comm)
            if comm not in closing:
                comm.timeout = min(
                    comm.timeout, _LAST_SECONDS if comm.failed or _await_idle(comm) else _BRIEF_WAIT_SECONDS
                )
                comm.close()
        except Error:
            healthy = False
    await_closed(_LAST_SECONDS)
    tcp_link.linger()
    return healthy, failed


def _has_only_gloo_messages(comm: Any) -> bool:
    """Returns whether the communicator mimics a Gloo process group, and has only point-to-point messages pending.

    close_soon() abandons such messages if no peer matches them, whereas waiting for them would delay the exit.
    """
    return comm._follows_gloo and not (comm.failed or comm._await_idle(_BRIEF_WAIT_SECONDS) or has_collectives(comm))


def _await_idle(comm: Any) -> bool:
    """Waits for pending operations as long as data is being transferred, up to the communicator's timeout.

    Returns whether they have finished.
    """
    link, until = comm._roster.tcp_link, time.monotonic() + comm.timeout
    while True:
        before = link and link.carried
        if comm._await_idle(min(comm.timeout, _LAST_SECONDS)):
            return True
        if before == (link and link.carried) or time.monotonic() > until:
            return False


def _close_in_child() -> None:
    error = childs_error()
    is_spawned = sys.modules["multiprocessing"].get_start_method(True) == "spawn"
    if _pid_with_groups == os.getpid() and is_spawned and not _will_join_children():
        _ExitHandler.childs_error = error  # Such a child goes on to run its exit handlers.
        if active_observer := observer():
            active_observer.ends_at_exit = True
    else:
        healthy, failed = close_all(error)
        if ancestors.is_fork():
            launcher.finalize_in_fork(healthy, failed)


def _will_join_children() -> bool:
    """Returns whether multiprocessing will wait for child processes at exit.

    Those children may be ranks that are waiting for this rank.
    """
    return not all(child.daemon for child in sys.modules["multiprocessing"].active_children())


def _leave_before_children() -> None:
    if _will_join_children():
        _leave()


@functools.cache  # It runs once.
def _leave() -> None:
    if forked():
        return
    if (error := uncaught_exception()) is None:
        error = _ExitHandler.childs_error or childs_error()
    active_observer = observer()
    try:
        if error is not None:
            journal().error = headline(error)
            note_error(journal().error)
        healthy, failed = close_all(error)
        if active_observer:
            active_observer.end(healthy)
        launcher.finalize(healthy, failed)
    finally:
        if active_observer:
            active_observer.finish_records()


class _ExitHandler:
    """The atexit handler that closes this rank's communicators.

    If the process has torch process groups, other exit handlers may still use them, so closing is deferred to __del__.
    atexit releases its handlers after it has called them all, while the interpreter still works.
    """

    childs_error: Exception | None = None  # multiprocessing keeps it from sys.last_value.
    _is_deferred = False

    def __call__(self) -> None:
        self._is_deferred = _pid_with_groups == os.getpid()
        if not self._is_deferred:
            _leave()
        elif "multiprocessing.util" in sys.modules:
            sys.modules["multiprocessing.util"].Finalize(None, _leave_before_children, exitpriority=0)

    def __del__(self) -> None:
        if self._is_deferred:
            _leave()


atexit.register(_ExitHandler())

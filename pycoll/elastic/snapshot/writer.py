"""Writes snapshots in a background thread, on a communicator that is rebuilt when the job's members change."""

import atexit
import os
import threading
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ...base.arguments import wait_limit
from ...base.logger import log
from ...base.threads import start_thread
from ...base.uncaught import uncaught_exception
from ...comm import Communicator, ContinuingCommunicator
from ...comm.continuing import recovery_of
from ...comm.internal import abort, expects_losses, use_in_background
from ...comm.lifetime import announce_to_all, fail_at_exit
from ...errors import Error, MismatchError, PeerFailed, Timeout, error_context
from ...optim.wrapper import OptimizerWrapper
from ...runtime.membership.confirmation import LOSSES, confirm
from ...runtime.membership.follower import Change, Follower, follower_of
from ...runtime.membership.lineage import lineage_of
from ...runtime.messages.agreement import agreement, describe
from ...runtime.messages.requests import announce
from ...runtime.monitor.child_error import call_at_childs_end, childs_error
from ...runtime.security.data_keys import Keys
from ..ownership import State
from ..training_state import TrainingState
from .folder import Folder, Refusal
from .peer_memory import memory_of, move_to_disk, peer_memory
from .run import Run
from .writing import write


class Writer(Follower):
    """Writes one snapshot at a time in a thread. A later call raises any error from it. Construction is collective.

    job: the job's communicator. The thread uses a duplicate of it, the attribute `comm`.
    timeout: the duplicate's timeout; by default that of `job`.
    """

    def __init__(
        self, job: Any, state: TrainingState, path: Path, keep: int, keys: Keys, timeout: float | None
    ) -> None:
        self.path, self._keep, self._keys, self._timeout = path, keep, keys, timeout
        optimizer, self._keyword_objects = state.optimizer, state.others
        follows = isinstance(optimizer, OptimizerWrapper) and optimizer.goes_on
        self._optimizer = optimizer if follows and follower_of(optimizer).comm().members == job.members else None
        self.lineage, self._continuing_comm_ref = lineage_of(job), _weak_reference(job)
        self.comm = self._duplicate(job)
        self.run = Run()
        self.has_loaded = self._has_saved = False
        self._folders: tuple[Folder, Folder | None] | None = None  # on disk and in memory, from the first save() on
        self._has_warned_of_lost_rank = False  # about a rank that this communicator has lost
        self._all_arrived = threading.Event()  # set once all ranks have called save() for the latest snapshot
        self._thread: threading.Thread | None = None
        self._error: Exception | None = None
        self._logged_error: Error | None = None  # why the latest snapshot has failed, if that was only logged
        _open_writers.add(self)
        call_at_childs_end(_finish_at_exit, priority=2)  # before its communicators are closed
        self.lineage.followers[str(path)] = self

    def make_ready(self, step: int) -> bool:
        """Prepares to save `step`: switches to the job's current members, and waits for the previous snapshot.

        Returns False if a rank is lost during the switch in a job that survives losses. The step is then not saved.
        """
        _last_writer_id_by_path[self.path] = id(self)
        try:
            with error_context(self._not_saved_message(step), LOSSES):
                self.follow()
        except LOSSES as loss:
            if not self._survives_losses:
                raise
            self._store_error(loss)
            return False
        try:
            self.wait()
        # The writer may notice a loss a step before the job does. It raises if the job never does.
        except PeerFailed as loss:
            if self._has_warned_of_lost_rank or not self._survives_losses:
                raise
            self._has_warned_of_lost_rank = True
            log.warning("%s", loss)
        return True

    def start(self, state: State) -> None:
        """Starts writing `state` in the background thread. Call make_ready() first."""
        self._has_saved, self.calls, self._logged_error = True, self.calls + 1, None
        _writers_with_unseen_error.discard(self)
        self._all_arrived.clear()
        self._thread = start_thread(
            f"Snapshot of step {state.step} of rank {self.comm.rank}", lambda: self._write(state)
        )
        _thread_timeouts[self._thread] = self.comm.timeout

    @property
    def is_writing(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def wait(self) -> None:
        """Waits until the latest snapshot is written, and raises its error if it failed. Implements Snapshot.wait()."""
        thread = self._thread
        if thread:
            begin = time.monotonic()
            thread.join(wait_limit(self.comm.timeout))
            if not self._all_arrived.is_set():  # The thread is about to time out, and will name the missing ranks.
                thread.join(_GRACE_SECONDS)
            if thread.is_alive():
                seconds = time.monotonic() - begin
                raise Timeout(
                    f"Snapshot: rank {self.comm.rank} has waited {seconds:.0f} s for a snapshot in {self.path}, "
                    "which is still being written; large snapshots need a longer timeout"
                )
            self._thread = None
        error, self._error = self._error, None
        if error:
            _writers_with_unseen_error.discard(self)
            raise error

    def close(self) -> None:
        """Waits for the latest snapshot, moves replicas to disk, and closes `comm`. Implements Snapshot.close()."""
        try:
            self.wait()
            if self._has_saved and self.comm.node_rank == 0 and not self.comm.closed:
                move_to_disk(memory_of(self.path), self.path)
            if self._logged_error:
                raise self._logged_error
        finally:
            self._logged_error = None
            _open_writers.discard(self)
            _writers_with_unseen_error.discard(self)
            if self.lineage.followers.get(str(self.path)) is self:
                del self.lineage.followers[str(self.path)]
            self.comm.close()

    def _write(self, state: State) -> None:
        """Writes one snapshot and stores any error. Runs in the background thread."""
        context, errors = self._not_saved_message(state.step), (MismatchError, PeerFailed, Timeout)
        try:
            with error_context(context, errors):
                with error_context("all ranks must call save()", errors), agreement(self.comm, "Snapshot.save"):
                    pass
                self._all_arrived.set()
                if self._folders is None:
                    disk = Folder(self.comm, self.path, self._keep, keys=self._keys)
                    self._folders = disk, peer_memory(self.comm, self.path)
                write(self.comm, *self._folders, state, self.run)
        except Refusal as error:
            self._store_error(Error(f"{context}: {error}"))
        except Error as error:
            self._store_error(error)
        except Exception as error:  # Only this rank has failed, and the others are waiting for it.
            announce(self.comm, error)
            failure = Error(f"{context}: rank {self.comm.rank} failed: {describe(error)}")
            failure.__cause__ = error
            self._store_error(failure)

    def _store_error(self, error: Exception) -> None:
        """Stores the error, which the next call raises, or which is reported at exit."""
        self._error = error
        _writers_with_unseen_error.add(self)

    def _not_saved_message(self, step: int) -> str:
        return f"Snapshot: step {step} was not saved, {self.path} is unchanged"

    # Changes of members.

    def is_stale(self) -> bool:
        return self._has_warned_of_lost_rank or isinstance(self._error, PeerFailed)

    def prepare(self, change: Change) -> None:
        self.move(change.comm)

    def abandon(self, why: str) -> None:
        if self.is_writing and not self._all_arrived.is_set():
            abort(self.comm, why)

    def extra_state(self, *, is_member: bool) -> dict[str, Any]:
        """Returns the objects passed to the Snapshot by keyword, whose state a Handover sends to joining processes.

        A joining process needs them only if it has called load(), since its disk may lack the snapshot.
        """
        return self._keyword_objects if is_member or self.has_loaded else {}

    def move(self, job: Any) -> None:
        """Switches to the ranks of the communicator `job`. Collective over them. Implements Snapshot.move()."""
        self._switch(job)
        if lineage_of(job) is not self.lineage:
            self.lineage, self._continuing_comm_ref = lineage_of(job), _weak_reference(job)
        self.run.share(job)

    def follow(self) -> None:
        """Switches `comm` to the ranks that now hold the training state, if those have changed. Collective."""
        if not self.comm.closed and (comm := self._changed_comm()):
            self._switch(comm, confirmed=self._survives_losses)

    def _switch(self, comm: Communicator, *, confirmed: bool = False) -> None:
        """Waits for any snapshot in progress, then switches to a duplicate of `comm`. Collective over `comm`.

        confirmed: whether the ranks confirm the switch to each other, so that if a rank is lost meanwhile, either all
            survivors switch or none does.
        """
        if not set(self.comm.members) <= set(comm.members):
            self.abandon("goes on without a rank that has not called save()")
        try:
            self.wait()
        except Error as error:
            log.warning("%s", error)
            self._logged_error = error
            _writers_with_unseen_error.add(self)
        before, own = self.comm, self._duplicate(comm)
        if confirmed:
            confirm(comm)
        self.comm, self._folders, self.calls, self._has_warned_of_lost_rank = own, None, 0, False
        before.close()

    def _duplicate(self, comm: Communicator) -> Communicator:
        own = comm.dup()
        own.timeout = comm.timeout if self._timeout is None else self._timeout
        use_in_background(own)
        return own

    @property
    def _survives_losses(self) -> bool:
        return self._optimizer is not None or expects_losses(self.lineage.current or self.comm)

    def _changed_comm(self) -> Communicator | None:
        """Returns the communicator of the ranks that now hold the training state, or None if unchanged. Collective.

        The optimizer and the job each notice a lost rank in their own next operation, at the same point on all
        survivors. The optimizer's ranks take precedence, since the state is divided among them.
        """
        continuing = self._continuing_comm_ref()
        job = recovery_of(continuing).comm if continuing else self.lineage.current
        job = job if job is not None and not job.closed else None
        own = follower_of(self._optimizer).survivors((job or self.comm).members) if self._optimizer else None
        if own is not None and not own.closed:
            return own if own.members != self.comm.members else None
        # Ranks that have joined the job without a Handover need not have a Snapshot.
        return job if job is not None and set(job.members) < set(self.comm.members) else None


def _weak_reference(comm: Any) -> Callable[[], ContinuingCommunicator | None]:
    """Returns a weak reference to a ContinuingCommunicator, else a function that returns None. A strong reference would
    keep a dropped communicator open."""
    return weakref.ref(comm) if isinstance(comm, ContinuingCommunicator) else lambda: None


_GRACE_SECONDS = 10.0  # extra time for a thread to find out which ranks have not called save()

#: The writers of this process that may have something to write.
_open_writers: weakref.WeakSet[Writer] = weakref.WeakSet()
#: Writers whose error the program has not seen. The references are strong, since the program may drop its own.
_writers_with_unseen_error: set[Writer] = set()
#: For each directory, the id() of the writer that was last asked to save there.
_last_writer_id_by_path: dict[Path, int] = {}
#: The writers' threads, with timeouts. A thread that is inside torch while Python finalizes would abort the process.
_thread_timeouts: weakref.WeakKeyDictionary[threading.Thread, float] = weakref.WeakKeyDictionary()


def _reset_after_fork() -> None:
    """Clears the writers in a forked child, which must not finish its parent's snapshots."""
    _open_writers.clear()
    _thread_timeouts.clear()


os.register_at_fork(after_in_child=_reset_after_fork)


@atexit.register
def _finish_at_exit() -> None:
    """Finishes pending snapshots at exit, so that a program that ends with code 0 has its last one."""
    if (cause := uncaught_exception() or childs_error()) is None:
        for writer in list(_open_writers):
            try:
                writer.close()
            except Error as error:
                log.error("%s", error)
                if _last_writer_id_by_path.get(writer.path) == id(writer):
                    fail_at_exit(error)
    elif any(thread.is_alive() for thread in _thread_timeouts):
        announce_to_all(cause)  # which ends the writers at their next collective
    for thread, timeout in list(_thread_timeouts.items()):
        thread.join(wait_limit(timeout))

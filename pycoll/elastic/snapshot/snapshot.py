"""Snapshots of a training's state, taken while it goes on."""

from __future__ import annotations

import atexit
import errno
import os
import threading
import time
import weakref
from pathlib import Path
from typing import Any

import torch

from ...base.arguments import check_number, check_whole, wait_limit
from ...base.logger import log
from ...base.threads import start_thread
from ...base.uncaught import uncaught_exception
from ...comm import Communicator, init
from ...comm.internal import abort
from ...comm.lifetime import announce_to_all, fail_at_exit
from ...errors import Error, InvalidArgument, MismatchError, PeerFailed, Timeout, error_context
from ...runtime.membership.confirmation import LOSSES, confirm
from ...runtime.membership.lineage import record
from ...runtime.messages.agreement import agreement, describe
from ...runtime.messages.requests import announce
from ...runtime.monitor.child_error import call_at_childs_end, childs_error
from ...runtime.security.data_keys import Encrypt, Keys
from ...training.gradients.attached import feedback_of
from ...training.state.checkpoint import warn_of_loss
from ..ownership import State, share_of, tell_apart
from ..random_state import RandomState
from ..staging import Staging
from ..state_tree import check_state
from . import gradients
from .folder import Folder, Refusal
from .loading import NoneIntact, recover
from .peer_memory import memory_of, move_to_disk, peer_memory
from .run import Run, SeveralRuns
from .saved import Saved, check_replicated, state_for
from .weights import infinite_weights, weights_among
from .writers import Writers
from .writing import write

__all__ = ["Snapshot"]


class Snapshot:
    """Saves the training state to files and to another node's memory, so that training can resume after a crash.

    ::

        snapshot = pycoll.Snapshot(model, optimizer, batches, "snapshots", scheduler=scheduler)
        step = snapshot.load() or 0
        while step < steps:
            train()
            step += 1
            if step % 500 == 0:
                snapshot.save(step)
        snapshot.close()

    :meth:`save` copies the state to host memory and returns; background threads write it, using their own communicator.
    A snapshot gets its final name only when all ranks' parts are on disk, so a crash at any moment leaves the last
    complete one intact. It loads on other numbers of ranks too. Construction is collective. Nothing but save() changes
    the directory, so another process may load from it while a training writes there.

    In a job with ``on_failure="continue"`` it follows the members as they are lost and join. With a :class:`Handover`,
    call :meth:`save` before its grow(), since a joining rank does not run what comes after that.

    Args:
        model: a module, or None.
        optimizer: a torch or pycoll optimizer, or None.
        data: an object that tracks the position in the data, a ``pycoll.data.Batches`` for example, or None.
        directory: the same path on all ranks, on a shared or a node-local file system. The first save() creates it,
            but its parent must exist.
        comm: the communicator, by default ``pycoll.init()``.
        keep: the number of complete snapshots to keep. An older one is deleted once a newer one is complete, if both
            are of one run; see docs/snapshots.md. Those that load() has found damaged, or whose weights are not finite,
            displace no good one.
        timeout: deadline in seconds for each operation between ranks, and for writing a whole snapshot; by default the
            communicator's.
        encrypt: a key file, 32 bytes, or a list of these of which the first writes and all read; the same on all ranks.
            Plain snapshots are then refused unless the list has "plain". See docs/encrypted-files.md.
        others: other objects with ``state_dict()`` and ``load_state_dict()``, passed by keyword.

    Raises:
        InvalidArgument: an argument is invalid, or the directory's parent is missing. Raised on all ranks.
        MismatchError: ranks have different directories or keys, or save different objects.
    """

    def __init__(
        self,
        model: Any = None,
        optimizer: Any = None,
        data: Any = None,
        directory: str | os.PathLike[str] = "snapshots",
        comm: Communicator | None = None,
        *,
        keep: int = 2,
        timeout: float | None = None,
        encrypt: Encrypt = None,
        **others: Any,
    ) -> None:
        comm = init() if comm is None else comm
        given = {"model": model, "optimizer": optimizer, "data": data, **others}
        self._things = {what: thing for what, thing in given.items() if thing is not None}
        with agreement(comm, "Snapshot") as facts:
            facts["what is saved"] = ", ".join(self._things)
            facts["keep"] = check_whole("Snapshot", "keep", keep, 1)
            if timeout is not None:
                check_number("Snapshot", "timeout", timeout, above=0)
            for what, thing in self._things.items():
                check_state("Snapshot", what, thing)
            facts["the directory"] = str(_check_directory(Path(directory).absolute(), comm.rank))
            self._keys = Keys("Snapshot", encrypt)
            facts["encrypt"] = str(self._keys)
        self._masks = infinite_weights(self._things)
        self._gradients = None
        if isinstance(optimizer, torch.optim.Optimizer):
            self._gradients = self._things[gradients.NAME] = gradients.PendingGradients(model, optimizer)
        self._things["random"] = RandomState()
        self._keywords = {what: thing for what, thing in others.items() if thing is not None}
        self._path, self._keep = Path(directory).absolute(), keep
        self._writers = Writers(comm, optimizer, timeout)
        self._folders: tuple[Folder, Folder | None] | None = None  # on disk and in memory, from the first save() on
        self._saves = 0  # on the present communicator
        self._has_warned = False  # of a rank that this communicator has lost
        self._saved = self._has_loaded = False
        self._run = Run()
        self._met = threading.Event()  # all ranks have called save() for the latest snapshot
        self._staging = Staging()
        self._thread: threading.Thread | None = None
        self._error: Exception | None = None
        self._logged: Error | None = None  # why the latest snapshot has failed, if that was only logged
        _live.add(self)
        call_at_childs_end(_finish, priority=2)  # before its communicators are closed
        self._writers.lineage.snapshots[str(self._path)] = self

    def move(self, comm: Communicator) -> None:
        """Switches to the communicator `comm`. Collective over `comm`. Waits for a snapshot in progress and logs its
        errors. A Snapshot follows its own communicator without this call."""
        self._switch(comm)
        self._writers.follow(comm)
        self._run.share(comm)

    def save(self, step: int, *, batches: int | None = None) -> None:
        """Starts a snapshot of the current state. All ranks call it at the same step.

        Returns once the state is copied. If the previous snapshot is still being written, waits for it first.

        Args:
            step: what load() will return, at least 0.
            batches: the batches completed in the latest pass through `data`, if something else than a DataLoader has
                prefetched more; ``data.state_dict(batches)`` is saved.

        Raises:
            InvalidArgument: there are gradients that are being averaged, or that FSDP2 holds back.
            Error: the previous snapshot failed; the message names the rank and the cause. The snapshot before it is
                intact, and the next call starts a new one.
            PeerFailed, Timeout: a rank was lost or did not arrive while the previous snapshot was being written. This
                object cannot save until the communicator has shrunk. With ``on_failure="continue"``, a lost rank only
                causes a warning.
        """
        check_whole("Snapshot", "step", step, 0)
        if self._writers.lineage.outside:  # Its state is not the job's yet, and must not become the newest snapshot.
            log.info("Snapshot: step %d is not saved, because this process has not joined the job yet", step)
            return
        _last_to_save[self._path] = id(self)
        try:
            with error_context(self._not_saved(step), LOSSES):
                self._follow()
        except LOSSES as loss:
            if not self._writers.survive_losses:
                raise
            self._fail(loss)
            return
        self._await_previous()
        state = self._copy(int(step), batches)
        self._run.arrive(state.step, self._things.get("model"), self._path)
        self._saved, self._saves, self._logged = True, self._saves + 1, None
        _failed.discard(self)
        self._met.clear()
        self._thread = start_thread(f"Snapshot of step {step} of rank {self._comm.rank}", lambda: self._write(state))
        _threads[self._thread] = self._comm.timeout

    def wait(self) -> None:
        """Waits until the latest snapshot is complete. Raises the same errors as save(), and PeerFailed also with
        ``on_failure="continue"``."""
        thread = self._thread
        if thread:
            begin = time.monotonic()
            thread.join(wait_limit(self._comm.timeout))
            if not self._met.is_set():  # the thread is about to give up, and knows who has not come
                thread.join(_LAST_SECONDS)
            if thread.is_alive():
                seconds = time.monotonic() - begin
                raise Timeout(
                    f"Snapshot: rank {self._comm.rank} has waited {seconds:.0f} s for a snapshot in {self._path}, "
                    "which is still being written; large snapshots need a longer timeout"
                )
            self._thread = None
        error, self._error = self._error, None
        if error:
            _failed.discard(self)
            raise error

    @property
    def writing(self) -> bool:
        """True while the latest snapshot is being written; save() would wait."""
        return self._thread is not None and self._thread.is_alive()

    def load(self) -> int | None:
        """Loads the last complete snapshot and returns its step. If there is none, returns None and changes nothing.
        Collective.

        With the same number of ranks, each rank restores its own state, including the random state; for a different
        number, see docs/snapshots.md. A damaged file is named in a warning and recovered from another node's memory;
        failing that, the previous snapshot is loaded. So it is if the newest one's weights are not finite.

        A process that is about to join a running job gets None if its machine does not have a whole snapshot. Its
        Handover then brings it the members' state, including the objects that were passed here by keyword.

        Raises:
            Error: there are snapshots, but none is intact.
            InvalidArgument: the directory has snapshots of several runs, an object to be loaded was not saved,
                the number of ranks has changed and each has its own state of an object, DTensors were sharded in
                another way, a later release has written the snapshot, or the keys of `encrypt` do not open it.
            Any exception from an object's load_state_dict() if its state does not match.
        """
        self._follow()
        self.wait()
        self._has_loaded, is_joining = True, self._writers.lineage.outside
        run = self._run
        run.share(self._comm)
        try:
            found = recover(self._comm, self._path, self._keys, run.damaged, is_quiet=is_joining, run=run.id)
        except (NoneIntact, SeveralRuns):
            if not is_joining:
                raise
            found = None
        if is_joining:
            run.damaged.clear()  # Other machines have the rest of them.
        if found is None:
            return None
        rank, size = self._comm.rank, self._comm.size
        with found:
            with agreement(self._comm, "Snapshot"):
                saved = Saved(found)
                things = self._things_in(saved, found.path)
            try:
                with agreement(self._comm, "Snapshot"):
                    states = {what: state_for(saved, what, thing, rank, size) for what, thing in things.items()}
                check_replicated(self._comm, saved, things)
            except InvalidArgument:
                if is_joining and saved.ranks > 1:  # Some states do not load on another number of ranks.
                    return None
                raise
        with agreement(self._comm, "Snapshot"):  # No rank has changed anything unless all have found their states.
            for what, thing in things.items():
                thing.load_state_dict(states.pop(what))
        if not found.has_diverged:
            self._masks |= infinite_weights(self._things)
        step = found.manifest.step
        if not is_joining:  # A rank that joins belongs to the members' run, whatever its disk has.
            run.id, run.infinite_since = found.manifest.run, found.manifest.step if found.has_diverged else None
            run.arrive(step, self._things.get("model"), self._path)
            record(self._comm, "snapshot loaded", folder=found.path, step=step, encrypted=bool(found.data_key))
        return step

    def close(self) -> None:
        """Waits for a snapshot in progress, then closes. Raises the same errors as wait() if the last one has failed.

        If this object has saved, the replicas move from this machine's memory to its disk. They are not deleted, since
        a job that ends in good order may be about to lose a machine.
        """
        try:
            self.wait()
            if self._saved and self._comm.node_rank == 0 and not self._comm.closed:
                move_to_disk(memory_of(self._path), self._path)
            if self._logged:
                raise self._logged
        finally:
            self._logged = None
            _live.discard(self)
            _failed.discard(self)
            if self._writers.lineage.snapshots.get(str(self._path)) is self:
                del self._writers.lineage.snapshots[str(self._path)]
            if self._gradients:
                self._gradients.close()
            self._comm.close()

    # For a Handover.

    @property
    def _has_lost_a_rank(self) -> bool:
        """Whether it needs a new communicator, even if the job has not noticed an outage."""
        return self._has_warned or isinstance(self._error, PeerFailed)

    def _abandon(self, why: str) -> None:
        """Fails a snapshot that still waits for ranks which will not call save()."""
        if self.writing and not self._met.is_set():
            abort(self._comm, why)

    def _switch(self, comm: Communicator, *, confirmed: bool = False) -> None:
        """Goes on with the ranks of `comm`. Collective over them. confirmed: all survivors of a loss do, or none."""
        if not set(self._comm.members) <= set(comm.members):
            self._abandon("goes on without a rank that has not called save()")
        try:
            self.wait()
        except Error as error:
            log.warning("%s", error)
            self._logged = error
            _failed.add(self)
        before, own = self._comm, self._writers.duplicate(comm)
        if confirmed:
            confirm(comm)
        self._writers.comm, self._folders, self._saves, self._has_warned = own, None, 0, False
        before.close()

    # Inside.

    @property
    def _comm(self) -> Communicator:
        return self._writers.comm

    def _follow(self) -> None:
        if not self._comm.closed and (comm := self._writers.changed()):
            self._switch(comm, confirmed=self._writers.survive_losses)

    def _await_previous(self) -> None:
        """The writers may notice a loss one step before the job does. If the job never does, that is an error."""
        try:
            self.wait()
        except PeerFailed as loss:
            if self._has_warned or not self._writers.survive_losses:
                raise
            self._has_warned = True
            log.warning("%s", loss)

    def _not_saved(self, step: int) -> str:
        return f"Snapshot: step {step} was not saved, {self._path} is unchanged"

    def _feedback(self) -> dict[str, Any]:
        """The models' states of compression that were not passed, under names that no keyword can have."""
        given = self._things.values()
        found = [state for state in feedback_of(given) if all(state is not thing for thing in given)]
        if not all(state._has_names for state in found):
            advice = "pass named_parameters to pycoll.torch.state"
            warn_of_loss("Snapshot", self._comm.rank, f"omits the residuals of compress_hook; to keep them, {advice}")
        return {f"feedback-{i}": state for i, state in enumerate(found) if state._has_names}

    def _things_in(self, saved: Saved, path: Path) -> dict[str, Any]:
        """Those that this rank loads. Raises InvalidArgument if the snapshot lacks one that was passed."""
        things = {what: thing for what, thing in self._things.items() if what != gradients.NAME or saved.has(what)}
        for what in things:
            if not saved.has(what):
                raise InvalidArgument(f"Snapshot: {path} has no '{what}'")
        for what, state in self._feedback().items():
            if saved.has(what):
                things[what] = state
            else:
                lack = f"finds no residuals for the model's {type(state).__name__} in {path}"
                warn_of_loss("Snapshot", self._comm.rank, f"{lack}, so they are not restored")
        # Two ranks with the same random numbers would be one: those that are new keep their own.
        if self._comm.rank >= saved.ranks:
            del things["random"]
        return things

    def _copy(self, step: int, batches: int | None) -> State:
        """The state in host memory. No rank waits for another one here."""
        states = {
            what: thing.state_dict(batches) if what == "data" and batches is not None else thing.state_dict()
            for what, thing in (self._things | self._feedback()).items()
        }
        trees, common, others = tell_apart(states, self._things, self._comm.size)
        for what, tree in trees.items():
            others[f"trees.{what}"] = torch.frombuffer(bytearray(tree), dtype=torch.uint8)
        names = list(common)
        share = share_of(common, names, self._comm.rank, self._comm.size)
        copies = self._staging.copy({**share, **others})
        own, rest = ({name: copies[name] for name in part} for part in (share, others))
        weights = weights_among(copies, self._things)
        return State(step, names, own, rest, weights, weights_among(weights, self._things, self._masks))

    def _write(self, state: State) -> None:
        """In a thread of its own."""
        what = self._not_saved(state.step)
        try:
            with error_context(what, (MismatchError, PeerFailed, Timeout)):
                self._meet()
                if self._folders is None:
                    disk = Folder(self._comm, self._path, self._keep, keys=self._keys)
                    self._folders = disk, peer_memory(self._comm, self._path)
                write(self._comm, *self._folders, state, self._run)
        except Refusal as error:
            self._fail(Error(f"{what}: {error}"))
        except Error as error:
            self._fail(error)
        except Exception as error:  # of this rank alone: the others wait for it
            announce(self._comm, error)
            failure = Error(f"{what}: rank {self._comm.rank} failed: {describe(error)}")
            failure.__cause__ = error
            self._fail(failure)

    def _fail(self, error: Exception) -> None:
        """Leaves the error for the next call, or for the exit."""
        self._error = error
        _failed.add(self)

    def _meet(self) -> None:
        errors = MismatchError, PeerFailed, Timeout
        with error_context("all ranks must call save()", errors), agreement(self._comm, "Snapshot.save"):
            pass
        self._met.set()


def _check_directory(path: Path, rank: int) -> Path:
    """Raises InvalidArgument where nothing was saved and nothing can be."""
    if not os.path.isdir(path) and (os.path.exists(path) or not os.path.isdir(path.parent)):  # noqa: PTH110, PTH112
        cause = os.strerror(errno.ENOTDIR if os.path.exists(path) else errno.ENOENT)  # noqa: PTH110
        raise InvalidArgument(f"Snapshot: rank {rank} cannot write to the directory {path}: {cause}")
    return path


_LAST_SECONDS = 10.0  # that a thread gets to find out which ranks have not called save()

#: Those of this process that may have something to write.
_live: weakref.WeakSet[Snapshot] = weakref.WeakSet()
#: Those whose error the program has not seen. They are held, since it may drop them.
_failed: set[Snapshot] = set()
#: For each directory, the id() of the one that was last asked to save there.
_last_to_save: dict[Path, int] = {}
#: The writers, with their timeouts. One that is inside torch while Python finalizes would abort the process.
_threads: weakref.WeakKeyDictionary[threading.Thread, float] = weakref.WeakKeyDictionary()


def _forget() -> None:
    """A fork has none of its parent's snapshots."""
    _live.clear()
    _threads.clear()


os.register_at_fork(after_in_child=_forget)


@atexit.register
def _finish() -> None:
    """A program that ends with code 0 has its last snapshot."""
    if (cause := uncaught_exception() or childs_error()) is None:
        for snapshot in list(_live):
            try:
                snapshot.close()
            except Error as error:
                log.error("%s", error)
                if _last_to_save.get(snapshot._path) == id(snapshot):
                    fail_at_exit(error)
    elif any(thread.is_alive() for thread in _threads):
        announce_to_all(cause)  # which ends the writers at their next collective
    for thread, timeout in list(_threads.items()):
        thread.join(wait_limit(timeout))

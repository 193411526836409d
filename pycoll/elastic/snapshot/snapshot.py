"""Snapshots of a training's state, taken while it goes on."""

import errno
import os
from pathlib import Path
from typing import Any

import torch

from ...base.arguments import check_number, check_whole
from ...base.logger import log
from ...comm import Communicator, init
from ...errors import InvalidArgument
from ...runtime.membership.follower import follower_of
from ...runtime.membership.lineage import record
from ...runtime.messages.agreement import agreement
from ...runtime.security.data_keys import Encrypt, Keys
from ...training.gradients.attached import feedback_of, has_names
from ...training.state.checkpoint import warn_of_loss
from ..ownership import State, share_of
from ..random_state import RandomState
from ..staging import Staging
from ..training_state import TrainingState
from . import gradients
from .loading import NoneIntact, recover
from .model_state import move_to_live_meshes
from .run import SeveralRuns
from .saved import Saved, check_replicated, state_for
from .weights import infinite_weights, weights_among
from .writer import Writer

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
            are of one run; see docs/reference/failures.md. Those that load() has found damaged, or whose weights are
            not finite, displace no good one.
        timeout: deadline in seconds for each operation between ranks, and for writing a whole snapshot; by default the
            communicator's.
        encrypt: a key file, 32 bytes, or a list of these of which the first writes and all read; the same on all ranks.
            Plain snapshots are then refused unless the list has "plain". See docs/reference/security.md.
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
        self._state = TrainingState(model, optimizer, data, others)
        with agreement(comm, "Snapshot") as facts:
            facts["what is saved"] = ", ".join(self._state)
            facts["keep"] = check_whole("Snapshot", "keep", keep, 1)
            if timeout is not None:
                check_number("Snapshot", "timeout", timeout, above=0)
            self._state.check("Snapshot")
            self._path = _check_directory(Path(directory).absolute(), comm.rank)
            facts["the directory"] = str(self._path)
            self._keys = Keys("Snapshot", encrypt)
            facts["encrypt"] = str(self._keys)
        self._inf_mask_names = infinite_weights(self._state)
        self._gradients = None
        if isinstance(optimizer, torch.optim.Optimizer):
            self._gradients = self._state[gradients.NAME] = gradients.PendingGradients(model, optimizer)
        self._state["random"] = RandomState()
        self._staging = Staging()
        self._writer = Writer(comm, self._state, self._path, keep, self._keys, timeout)

    def move(self, comm: Communicator) -> None:
        """Switches to the communicator `comm`. Collective over `comm`. Waits for a snapshot in progress and logs its
        errors. A Snapshot follows its own communicator without this call."""
        self._writer.move(comm)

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
        writer = self._writer
        if writer.lineage.outside:  # Its state is not the job's yet, and must not become the newest snapshot.
            log.info("Snapshot: step %d is not saved, because this process has not joined the job yet", step)
        elif writer.make_ready(step):
            state = self._copy(int(step), batches)
            writer.run.arrive(state.step, self._state.model, self._path)
            writer.start(state)

    def wait(self) -> None:
        """Waits until the latest snapshot is complete. Raises the same errors as save(), and PeerFailed also with
        ``on_failure="continue"``."""
        self._writer.wait()

    @property
    def writing(self) -> bool:
        """True while the latest snapshot is being written; save() would wait."""
        return self._writer.is_writing

    def load(self) -> int | None:
        """Loads the last complete snapshot and returns its step. If there is none, returns None and changes nothing.
        Collective.

        With the same number of ranks, each rank restores its own state, including the random state; for a different
        number, see docs/reference/failures.md. A damaged file is named in a warning and recovered from another node's
        memory; failing that, the previous snapshot is loaded. So it is if the newest one's weights are not finite.

        A process that is about to join a running job gets None if its machine does not have a whole snapshot. Its
        Handover then brings it the members' state, including the objects that were passed here by keyword.

        Raises:
            Error: there are snapshots, but none is intact.
            InvalidArgument: the directory has snapshots of several runs, an object to be loaded was not saved,
                the number of ranks has changed and each has its own state of an object, DTensors were sharded in
                another way, a later release has written the snapshot, or the keys of `encrypt` do not open it.
            Any exception from an object's load_state_dict() if its state does not match.
        """
        writer = self._writer
        writer.follow()
        self.wait()
        writer.has_loaded, is_joining, run = True, writer.lineage.outside, writer.run
        run.share(self._comm)
        try:
            found = recover(self._comm, self._path, self._keys, run.damaged, is_quiet=is_joining, run=run.id)
        except NoneIntact, SeveralRuns:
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
                objects = self._objects_to_load(saved, found.path)
            try:
                with agreement(self._comm, "Snapshot"):
                    states = {name: state_for(saved, name, stateful, rank, size) for name, stateful in objects.items()}
                check_replicated(self._comm, saved, objects)
            except InvalidArgument:
                if is_joining and saved.ranks > 1:  # Some states do not load on another number of ranks.
                    return None
                raise
        with agreement(self._comm, "Snapshot"):  # No rank has changed anything unless all have found their states.
            move_to_live_meshes(states, objects)
            for name, stateful in objects.items():
                stateful.load_state_dict(states.pop(name))
        if not found.has_diverged:
            self._inf_mask_names |= infinite_weights(self._state)
        step = found.manifest.step
        if not is_joining:  # A rank that joins belongs to the members' run, whatever its disk has.
            run.id, run.infinite_since = found.manifest.run, found.manifest.step if found.has_diverged else None
            run.arrive(step, self._state.model, self._path)
            record(self._comm, "snapshot loaded", folder=found.path, step=step, encrypted=bool(found.data_key))
        return step

    def close(self) -> None:
        """Waits for a snapshot in progress, then closes. Raises the same errors as wait() if the last one has failed.

        If this object has saved, the replicas of other nodes' files move from this machine's memory to its disk. They
        are not deleted, since a job that ends normally may be about to lose a machine.
        """
        if self._gradients:
            self._gradients.close()
        self._writer.close()

    # Inside.

    @property
    def _comm(self) -> Communicator:
        return self._writer.comm

    def _implicit_compression_states(self) -> dict[str, Any]:
        """Returns the compression states (error feedback) attached to the models that were not passed explicitly.

        Their keys, "feedback-0" and so on, contain a hyphen, so they cannot collide with a keyword argument.
        """
        given = self._state.values()
        found = [state for state in feedback_of(given) if all(state is not stateful for stateful in given)]
        if not all(has_names(state) for state in found):
            advice = "pass named_parameters to pycoll.torch.state"
            warn_of_loss("Snapshot", self._comm.rank, f"omits the residuals of compress_hook; to keep them, {advice}")
        return {f"feedback-{i}": state for i, state in enumerate(found) if has_names(state)}

    def _objects_to_load(self, saved: Saved, path: Path) -> dict[str, Any]:
        """Returns, by name, the objects into which this rank loads saved state.

        Raises InvalidArgument if the snapshot lacks an object that was passed to the constructor.
        """
        objects = {name: each for name, each in self._state.items() if name != gradients.NAME or saved.has(name)}
        for name in objects:
            if not saved.has(name):
                raise InvalidArgument(f"Snapshot: {path} has no '{name}'")
        for name, state in self._implicit_compression_states().items():
            if saved.has(name):
                objects[name] = state
            else:
                lack = f"finds no residuals for the model's {type(state).__name__} in {path}"
                warn_of_loss("Snapshot", self._comm.rank, f"{lack}, so they are not restored")
        # Ranks must not draw the same random numbers, so additional ranks keep their own state.
        if self._comm.rank >= saved.ranks:
            del objects["random"]
        return objects

    def _copy(self, step: int, batches: int | None) -> State:
        """Copies the state to host memory. No rank waits for another one here."""
        states = {
            name: stateful.state_dict(batches) if name == "data" and batches is not None else stateful.state_dict()
            for name, stateful in (self._state | self._implicit_compression_states()).items()
        }
        trees, common, others = self._state.split(states, self._comm.size)
        for name, tree in trees.items():
            others[f"trees.{name}"] = torch.frombuffer(bytearray(tree), dtype=torch.uint8)
        names = list(common)
        share = share_of(common, names, self._comm.rank, self._comm.size)
        copies = self._staging.copy({**share, **others})
        own, rest = ({key: copies[key] for key in part} for part in (share, others))
        weights = weights_among(copies, self._state)
        return State(step, names, own, rest, weights, weights_among(weights, self._state, self._inf_mask_names))


follower_of.register(Snapshot, lambda snapshot: snapshot._writer)


def _check_directory(path: Path, rank: int) -> Path:
    """Returns `path`. Raises InvalidArgument if it is not a directory and cannot be created as one."""
    if not os.path.isdir(path) and (os.path.exists(path) or not os.path.isdir(path.parent)):  # noqa: PTH110, PTH112
        cause = os.strerror(errno.ENOTDIR if os.path.exists(path) else errno.ENOENT)  # noqa: PTH110
        raise InvalidArgument(f"Snapshot: rank {rank} cannot write to the directory {path}: {cause}")
    return path

"""Newcomers to a training that is under way get all that they have to know, while the others go on."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any

import numpy as np
import torch

from ...base.arguments import check_whole
from ...base.logger import log
from ...comm import Communicator, ContinuingCommunicator, init
from ...comm.continuing import recovery_of
from ...data import Batches
from ...data.batches import Move
from ...errors import Error, InvalidArgument, MismatchError
from ...optim import DistributedOptimizer
from ...optim.data_parallel import DataParallelOptimizer
from ...optim.wrapper import OptimizerWrapper
from ...runtime.membership.lineage import lineage_of
from ...runtime.messages.agreement import agreement
from ...runtime.monitor.journal import journal
from ...runtime.monitor.torch_hooks import uncounted
from ..ownership import has_own_state, tell_apart
from ..private_state import digests_of
from ..random_state import RandomState
from ..state_tree import check_state, rebuild
from .difference import complete, share_residuals
from .state_fetch import StateFetch
from .state_source import Image, StateSource
from .step_log import StepLog

__all__ = ["Handover"]

_PRIVATE = "private to each member"  # what a newcomer gets in place of such a state


class Handover:
    """Admits new processes to a running training job, and removes lost ranks.

    ::

        comm = pycoll.init(on_failure="continue", wait=False)
        optimizer = pycoll.DistributedOptimizer(optimizer, model.named_parameters(), comm, on_failure="continue")
        batches = pycoll.data.Batches(len(dataset), 64, comm)
        handover = pycoll.Handover(model, optimizer, batches, comm)
        step = handover.grow(0)
        while step < steps:
            for mine in batches:
                train(mine)
                step = handover.grow(step + 1)

    All processes run the same program. A newcomer (started by ``pycoll run --elastic``, or by you with PYCOLL_JOIN)
    builds its own model and optimizer; its first :meth:`grow` then waits until it has the state of the members' latest
    step. Most of the transfer overlaps with training: the newcomer fetches one step's state from all members in
    parallel, then replays the gradients of later steps. The members wait only for the small remaining difference and
    for a codec's residuals, of which the newcomer gets the mean.

    Args:
        model: a module, or None.
        optimizer: a pycoll optimizer with ``on_failure="continue"``, a torch optimizer whose gradients you average, or
            None.
        data: a ``pycoll.data.Batches``, or None. It is redistributed when the membership changes. The batch size must
            be at least the largest possible number of ranks.
        comm: the communicator, by default ``pycoll.init(on_failure="continue", wait=False)``.
        followers: other objects to notify of membership changes: anything with ``move(comm)``. A Snapshot of the same
            communicator follows without being listed.
        others: other objects with ``state_dict()`` and ``load_state_dict()``, passed by keyword, a learning-rate
            scheduler for example. Their state must be the same on all members.

    Raises:
        InvalidArgument: an argument is invalid. Raised on all ranks.
    """

    def __init__(
        self,
        model: Any = None,
        optimizer: Any = None,
        data: Any = None,
        comm: Communicator | ContinuingCommunicator | None = None,
        *,
        followers: Iterable[Any] = (),
        **others: Any,
    ) -> None:
        comm = init(on_failure="continue", wait=False) if comm is None else comm
        self._comm = comm if isinstance(comm, ContinuingCommunicator) else ContinuingCommunicator(comm)
        self._lineage = lineage_of(self._comm)
        given = {"model": model, "optimizer": optimizer, "data": data, **others}
        self._things = {what: thing for what, thing in given.items() if thing is not None}
        self._followers = list(followers)
        with agreement(self._comm, "Handover") as facts:  # type: ignore[arg-type]
            facts["what is handed over"] = ", ".join(self._things)
            for what, thing in self._things.items():
                check_state("Handover", what, thing)
            if isinstance(optimizer, OptimizerWrapper) and not optimizer.goes_on:
                raise InvalidArgument('Handover: the optimizer has on_failure="raise", wanted "continue"')
            if isinstance(optimizer, OptimizerWrapper) and self._lineage.outside and optimizer._comm.size > 1:
                raise InvalidArgument("Handover: the optimizer was created before comm.rejoin(), wanted a new one")
        if isinstance(optimizer, OptimizerWrapper):
            optimizer._in_step = True
        self._batches = [each for each in (*self._things.values(), *self._followers) if isinstance(each, Batches)]
        self._tells = isinstance(optimizer, DataParallelOptimizer)  # its Batches whose gradients were averaged
        self._stepped_ns: list[int] = []  # when another optimizer took its last step, if there is one
        self._hook = None
        if self._batches and not self._tells and isinstance(optimizer, torch.optim.Optimizer):
            stepped = self._stepped_ns = [time.perf_counter_ns()]
            self._hook = optimizer.register_step_post_hook(lambda *_: stepped.__setitem__(0, time.perf_counter_ns()))
        self._source: StateSource | None = None  # while somebody fetches the state
        self._fetch: StateFetch | None = None  # of a newcomer
        self._members = [] if self._lineage.outside else self._comm.members  # that know the state
        self._has_admitted = False  # in the latest grow()
        self._moving = False  # things have begun to move, and have to arrive even if the newcomers are lost
        self._stats = {"fetched_bytes": 0, "fetch_seconds": 0.0, "steps_taken": 0, "different_bytes": 0, "seconds": 0.0}

    @property
    def comm(self) -> ContinuingCommunicator:
        """The communicator of the current members."""
        return self._comm

    def grow(self, step: int) -> int:
        """Admits processes that have asked to join, and removes lost ranks. Collective; call it after each step, or
        every few steps.

        step: the number of completed steps. Returns `step`; on a newcomer, the members' step.

        Raises:
            InvalidArgument: step is invalid. On a newcomer also: the members' state does not match its optimizer, or
                an object's state differs between the members, who then go on without this process.
            MismatchError: ranks are at different steps. Raised on all ranks.
            PartitionLost: this rank is not allowed to continue.
        """
        if self._lineage.outside:
            if self._members:
                raise InvalidArgument("Handover.grow: the Handover was created before comm.rejoin(), wanted a new one")
            recovery_of(self._comm).follow(self._lineage.join(self._learn))
            return self._take_in(step, time.monotonic())
        begin = time.monotonic()
        members, asking, learning, waiting, is_stale = self._look(step)
        if self._has_admitted:
            self._has_admitted = False
            is_stale |= self._abandon_partial_saves()
        for batches in self._batches:
            if self._tells:
                batches._ledger.averages = True
            else:  # who has come here has taken part in the steps before
                batches._ledger.count(members, *self._stepped_ns)
        if self._source and (self._source.members != members or not (asking or learning or waiting)):
            self._close_source()
        if asking:
            self._answer()
        if waiting and self._has_room():
            members = self._comm.grow().members
        return self._take_in(step, begin) if members != self._members or is_stale else step

    def stats(self) -> dict[str, Any]:
        """Everything in ``comm.stats``, plus handover statistics.

        `serving`: whether a newcomer is fetching state from this rank. `seconds`: this rank's time in the last grow()
        that changed the membership. On a newcomer also `fetched_bytes` of state in `fetch_seconds`, `steps_taken`
        (replayed afterwards), and `different_bytes` (the remaining difference, which the members waited for).
        """
        return {**self._comm.stats(), "serving": self._source is not None, **self._stats}

    def close(self) -> None:
        """Releases the state kept for newcomers. Nothing else is closed."""
        if self._lineage.join_server:
            self._lineage.join_server.teaches = False
        if self._hook:
            self._hook.remove()
        self._close_source()

    # Members.

    def _look(self, step: int) -> tuple[list[int], bool, bool, bool, bool]:
        """Who has looked; whether somebody there asks, has been answered, or waits to be let in; and whether a
        Snapshot needs a new communicator, which is reported only while nobody asks."""
        refusal = None
        try:
            check_whole("Handover.grow", "step", step, 0)
        except InvalidArgument as wrong:
            step, refusal = -1, wrong
        self._lineage.open_join_server().teaches = True
        join_server = self._lineage.poll_join_server()
        # comm.grow() sees to both.
        waiting = join_server.needs_grow or not join_server.directory.knows(self._comm.members)
        is_stale = any(snapshot._has_lost_a_rank for snapshot in self._lineage.snapshots.values())
        # 32 bytes, which travel in one cache line.
        here = np.array(
            [step, -step, 2 if join_server.asking else is_stale, 2 * bool(waiting) + bool(join_server.learning)]
        )
        recovery = recovery_of(self._comm)
        members, most = recovery.run(lambda: (recovery.comm.members, recovery.comm.allreduce(here.copy(), "max")))
        latest, earliest, asking, others = most.tolist()
        if refusal:
            raise refusal
        if latest != -earliest:
            raise MismatchError(f"Handover.grow: ranks are at steps {-earliest} to {latest}, wanted the same on all")
        return members, asking > 1, others > 0, others > 1, asking == 1

    def _abandon_partial_saves(self) -> bool:
        """Whether members have called Snapshot.save() after the grow() that admitted a rank, whose program begins
        further on. Collective."""
        snapshots = list(self._lineage.snapshots.values())
        saves = sum(snapshot._saves for snapshot in snapshots)
        most, negated_least = self._comm.allreduce(np.array([saves, -saves]), "max").tolist()
        if most == -negated_least:
            return False
        for snapshot in snapshots:
            snapshot._abandon("has called save() without a rank that had just joined; call it before Handover.grow()")
        return True

    def _has_room(self) -> bool:
        """Newcomers wait while loaders have prefetched the epoch's last samples. Collective."""
        full = not all(batches._has_room() for batches in self._batches)
        return not self._comm.allreduce(np.array([full], np.uint8), "max")[0]

    def _answer(self) -> None:
        """Says to those who ask where they can fetch the state as it is now, or was for the one who asked first."""
        join_server, comm = self._lineage.open_join_server(), self._comm
        private = self._private(comm)
        if not self._source:
            image = self._image(comm.size, private)
            nbytes = sum(tensor.nbytes for tensor in (*image.common.values(), *image.others.values()))
            steps = StepLog(self._inner, comm.rank, comm.size, nbytes) if self._inner else None
            optimizer = self._things.get("optimizer")
            stepping = None if has_own_state(optimizer) else getattr(optimizer, "optimizer", None)
            self._source = StateSource(image, stepping, steps, comm.members, join_server, comm.timeout)
        addresses, divided_among = zip(
            *comm.allgather_object((self._source.address, self._source.members)), strict=True
        )
        if all(len(members) == len(addresses) for members in divided_among):
            join_server.tell(addresses)
        else:  # A member was lost with its share of the log. The next grow() answers with new sources.
            self._close_source()

    def _close_source(self) -> None:
        if self._source:
            self._source.close()
            self._source = None

    @property
    def _inner(self) -> torch.optim.Optimizer | None:
        """Whose steps newcomers can take by themselves: all ranks give it the same gradients."""
        optimizer = self._things.get("optimizer")
        return (
            optimizer.optimizer
            if isinstance(optimizer, DistributedOptimizer) and not has_own_state(optimizer)
            else None
        )

    # A newcomer.

    def _learn(self, addresses: list[str]) -> None:
        """Before it is let in."""
        self._close_fetch()
        self._fetch = StateFetch(addresses, self._lineage.settings.key)
        begin = time.monotonic()
        image = self._fetch.image()
        self._stats["fetch_seconds"] = time.monotonic() - begin
        self._stats["fetched_bytes"] = sum(t.nbytes for t in (*image.common.values(), *image.others.values()))
        self._load(image)
        self._follow()

    def _follow(self) -> None:
        """Takes the steps that the others have taken. Where they are not to be had, more is different later."""
        if (fetch := self._fetch) and self._inner:
            uncounted.add(self._inner)  # The members' count includes these steps.
            try:
                fetch.follow(self._inner)
            except (OSError, ValueError):
                self._close_fetch()
            finally:
                uncounted.discard(self._inner)
            self._stats["steps_taken"] = fetch.steps

    def _close_fetch(self) -> None:
        if self._fetch:
            self._fetch.close()
            self._fetch = None

    def _load(self, image: Image) -> None:
        tensors = {**image.common, **image.others}

        def tensor_of(name: str, strides: tuple[int, ...]) -> torch.Tensor:
            found = tensors[f"{what}.{name}"]
            if found.stride() == strides:
                return found
            return torch.empty_strided(found.shape, strides, dtype=found.dtype).copy_(found)

        for what, thing in (self._things | self._only_in_snapshots()).items():
            if what in self._things or what in image.trees:
                state = rebuild(image.trees[what], tensor_of)
                if isinstance(state, str) and state == _PRIVATE:
                    raise InvalidArgument(
                        f"Handover: each member has its own state of '{what}', so a new rank cannot get it; give the "
                        "object a method move(comm) that divides the work anew, and pass it in followers= instead"
                    )
                getattr(thing, "load_common_state", thing.load_state_dict)(state)

    # All.

    def _private(self, comm: Communicator | ContinuingCommunicator) -> set[str]:
        """The things whose state differs between members. Collective."""
        every = comm.allgather_object(digests_of(self._things | self._only_in_snapshots()) if self._members else {})
        first: dict[str, bytes] = next(filter(None, every), {})
        return {what for each in every for what, digest in each.items() if first.get(what, digest) != digest}

    def _image(self, size: int, private: set[str]) -> Image:
        things = self._things | self._only_in_snapshots()
        states = {what: getattr(thing, "common_state", thing.state_dict)() for what, thing in things.items()}
        return Image(*tell_apart(states | dict.fromkeys(private, _PRIVATE), things, size))

    def _only_in_snapshots(self) -> dict[str, Any]:
        """What Snapshots have by keyword. A newcomer that has called load() gets it here, as its disk may lack it."""
        return {
            f"{what} in {directory}": thing
            for directory, snapshot in self._lineage.snapshots.items()
            for what, thing in (snapshot._keywords.items() if self._members or snapshot._has_loaded else ())
            if not hasattr(thing, "move") and all(thing is not own for own in self._things.values())
        }

    def _take_in(self, step: int, begin: float) -> int:
        """All that there is goes over to the ranks that there are now; newcomers get the state of the others."""
        recovery = recovery_of(self._comm)
        before = set(self._members)
        rank, self._members, (step, moves) = recovery.run(
            lambda: (recovery.comm.rank, recovery.comm.members, self._pass_on(recovery.comm, step))
        )
        self._has_admitted, journal().is_joining = not before.issuperset(self._members), False
        # Only here is it certain that all survivors have the same moves, and that no others will follow instead.
        for batches, move in zip(self._batches, moves, strict=True):
            batches._make_move(rank, move)
        self._moving = False
        self._close_source()
        self._close_fetch()
        self._stats["seconds"] = time.monotonic() - begin
        if self._comm.rank == 0 or self._stats["fetched_bytes"]:
            log.info("members %s continue at step %d: %s", self._members, step, self._stats)
        return step

    def _pass_on(self, comm: Communicator, step: int) -> tuple[int, list[Move]]:
        knows, moving = comm.allgather(np.array([bool(self._members), self._moving])).reshape(-1, 2).T
        members = np.flatnonzero(knows).tolist()
        if not members:
            raise Error("Handover: all ranks that had the state are lost; restart from a snapshot")
        moves = [_agree_on_move(batches, comm, members[0]) for batches in self._batches]
        self._move_snapshots(comm)
        if knows.all() and not moving.any():  # there were losses only, which optimizers have dealt with
            for each in (self._things.get("data"), *self._followers):
                _move(each, comm)
            return step, moves
        self._moving = True
        self._follow()
        for each in (*self._things.values(), *self._followers):
            _move(each, comm)
        random = RandomState()
        step, seed, counted = comm.broadcast_object((step, random.draw_seed(), journal().steps), root=members[0])
        image, self._stats["different_bytes"] = complete(comm, self._image(comm.size, self._private(comm)), members)
        if image:
            self._load(image)
            journal().steps = max(journal().steps, counted)
            random.seed((seed + comm.members[comm.rank]) % (1 << 32))  # two ranks with the same numbers would be one
        if isinstance(optimizer := self._things.get("optimizer"), OptimizerWrapper):
            share_residuals(comm, optimizer.residuals(), members)
        return step, moves

    def _move_snapshots(self, comm: Communicator) -> None:
        """Those that only some ranks have are left to follow by themselves. Collective."""
        own = dict(self._lineage.snapshots)
        shared = set(own).intersection(*comm.allgather_object(list(own)))
        for directory in sorted(own):
            if directory not in shared:
                del self._lineage.snapshots[directory]
            elif all(own[directory] is not each for each in self._followers):
                own[directory].move(comm)


def _agree_on_move(batches: Batches, comm: Communicator, root: int) -> Move:
    """How the rank `root`, which has the state, divides the rest of the epoch. Collective."""
    prefetched = int(comm.allreduce(np.array([batches._prefetched]), "max")[0])
    batches._check_size(comm.size)
    move: Move = comm.broadcast_object(batches._plan_move(comm, prefetched) if comm.rank == root else None, root=root)
    return move


def _move(thing: Any, comm: Communicator) -> None:
    if hasattr(thing, "move") and not isinstance(thing, Batches):
        thing.move(comm)

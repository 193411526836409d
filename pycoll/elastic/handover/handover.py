"""Transfers the training state to processes that join a running job, while the members keep training."""

import time
from collections.abc import Iterable
from typing import Any

import numpy as np
import torch

from ...base.arguments import check_whole
from ...base.logger import log
from ...comm import Communicator, ContinuingCommunicator, init
from ...comm.continuing import recovery_of
from ...data.batches import Cursor
from ...errors import Error, InvalidArgument, MismatchError
from ...optim import DistributedOptimizer
from ...optim.data_parallel import DataParallelOptimizer
from ...optim.distributed import has_own_state
from ...optim.wrapper import OptimizerWrapper
from ...runtime.membership.follower import Change, Follower, follower_of
from ...runtime.membership.lineage import lineage_of
from ...runtime.messages.agreement import agreement
from ...runtime.monitor.journal import journal
from ...runtime.monitor.torch_hooks import uncounted
from ..private_state import digests_of
from ..random_state import RandomState
from ..state_tree import rebuild
from ..training_state import TrainingState
from .difference import complete, share_residuals
from .join_poll import JoinPoll
from .state_fetch import StateFetch
from .state_source import Image, StateSource
from .step_log import StepLog

__all__ = ["Handover"]

_PRIVATE_STATE_MARKER = "private to each member"  # what a newcomer gets in place of such a state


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
            communicator is notified without being listed.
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
        self._state = TrainingState(model, optimizer, data, others)
        self._user_followers = list(followers)  # A Follower does not keep its owner alive.
        # Of the objects with state, all but the data deal with losses by themselves.
        given = [(stateful, name == "data") for name, stateful in self._state.items()]
        given += [(each, True) for each in self._user_followers]
        self._followers: list[Follower] = [follower_of(each) or _MoveAdapter(each, on_loss) for each, on_loss in given]
        self._cursors = [each for each in self._followers if isinstance(each, Cursor)]
        for cursor in self._cursors:
            cursor.warns_of_losses = False
        with agreement(self._comm, "Handover") as facts:  # type: ignore[arg-type]
            facts["what is handed over"] = ", ".join(self._state)
            self._state.check("Handover")
            if isinstance(optimizer, OptimizerWrapper):
                if not optimizer.goes_on:
                    raise InvalidArgument('Handover: the optimizer has on_failure="raise", wanted "continue"')
                if self._lineage.outside and follower_of(optimizer).comm().size > 1:
                    raise InvalidArgument("Handover: the optimizer was created before comm.rejoin(), wanted a new one")
        if isinstance(optimizer, OptimizerWrapper):
            follower_of(optimizer).in_lockstep = True  # All ranks meet in grow().
        # Such an optimizer tells Batches whose gradients were averaged.
        self._optimizer_reports_averaged_ranks = isinstance(optimizer, DataParallelOptimizer)
        self._last_step_ns: list[int] = []  # when any other kind of optimizer took its last step
        self._hook = None
        if (
            self._cursors
            and not self._optimizer_reports_averaged_ranks
            and isinstance(optimizer, torch.optim.Optimizer)
        ):
            stepped = self._last_step_ns = [time.perf_counter_ns()]
            self._hook = optimizer.register_step_post_hook(lambda *_: stepped.__setitem__(0, time.perf_counter_ns()))
        self._source: StateSource | None = None  # while a newcomer fetches the state
        self._fetch: StateFetch | None = None  # only on a newcomer
        self._members = [] if self._lineage.outside else self._comm.members  # the members that have the state
        self._last_grow_admitted_ranks = False  # in the latest grow()
        self._is_join_pending = False  # A join has begun, and followers must finish it even if the newcomers are lost.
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
                an object's state differs between the members, who then continue without this process.
            MismatchError: ranks are at different steps. Raised on all ranks.
            PartitionLost: this rank is not allowed to continue.
        """
        if self._lineage.outside:
            if self._members:
                raise InvalidArgument("Handover.grow: the Handover was created before comm.rejoin(), wanted a new one")
            recovery_of(self._comm).follow(self._lineage.join(self._fetch_state))
            return self._apply_membership_change(step, time.monotonic())
        begin = time.monotonic()
        members, poll = self._poll(step)
        is_stale = poll.is_stale
        if self._last_grow_admitted_ranks:
            self._last_grow_admitted_ranks = False
            is_stale |= self._abandon_partial_calls()
        for cursor in self._cursors:
            if self._optimizer_reports_averaged_ranks:
                cursor.ledger.averages = True
            else:  # A member that has reached this call has taken part in all earlier steps.
                cursor.ledger.count(members, *self._last_step_ns)
        if self._source and (self._source.members != members or not (poll.asking or poll.fetching or poll.waiting)):
            self._close_source()
        if poll.asking:
            self._offer_state()
        if poll.waiting and self._followers_are_ready():
            members = self._comm.grow().members
        return self._apply_membership_change(step, begin) if members != self._members or is_stale else step

    def stats(self) -> dict[str, Any]:
        """Returns everything in ``comm.stats``, plus handover statistics.

        serving: whether a newcomer is fetching state from this rank.
        seconds: this rank's time in the last grow() that changed the membership.
        fetched_bytes, fetch_seconds: on a newcomer, the size of the state that it fetched, and the time that took.
        steps_taken: on a newcomer, the steps that it replayed after the fetch.
        different_bytes: on a newcomer, the size of the remaining difference, which the members waited for.
        """
        return {**self._comm.stats(), "serving": self._source is not None, **self._stats}

    def close(self) -> None:
        """Releases the copy of the training state kept for newcomers. The communicator and optimizer stay open."""
        if self._lineage.join_server:
            self._lineage.join_server.serves_state = False
        if self._hook:
            self._hook.remove()
        self._close_source()

    # Members.

    def _poll(self, step: int) -> tuple[list[int], JoinPoll]:
        """All-reduces the members' JoinPoll reports. Returns the participating members and the result. Collective."""
        refusal = None
        try:
            check_whole("Handover.grow", "step", step, 0)
        except InvalidArgument as error:
            step, refusal = -1, error
        self._lineage.open_join_server().serves_state = True
        join_server = self._lineage.poll_join_server()
        # comm.grow() handles both cases.
        waiting = join_server.needs_grow or not join_server.directory.knows(self._comm.members)
        is_stale = any(follower.is_stale() for follower in self._lineage.followers.values())
        report = JoinPoll(step, step, bool(join_server.asking), is_stale, waiting, bool(join_server.learning))
        recovery = recovery_of(self._comm)
        members, maxima = recovery.run(lambda: (recovery.comm.members, recovery.comm.allreduce(report.encode(), "max")))
        poll = JoinPoll.decode(maxima)
        if refusal:
            raise refusal
        if poll.earliest != poll.latest:
            raise MismatchError(
                f"Handover.grow: ranks are at steps {poll.earliest} to {poll.latest}, wanted the same on all"
            )
        return members, poll

    def _abandon_partial_calls(self) -> bool:
        """Aborts Snapshot.save() calls that only some ranks have made, and returns whether there were any. Collective.

        This happens if members call save() after the grow() that admitted a rank. The new rank enters the training loop
        after that point, so it never makes the call.
        """
        followers = list(self._lineage.followers.values())
        calls = sum(follower.calls for follower in followers)
        most, negated_least = self._comm.allreduce(np.array([calls, -calls]), "max").tolist()
        if most == -negated_least:
            return False
        for follower in followers:
            follower.abandon("has called save() without a rank that had just joined; call it before Handover.grow()")
        return True

    def _followers_are_ready(self) -> bool:
        """Whether, on all members, every object that tracks the membership is ready for new ranks. Collective."""
        must_wait = not all(follower.is_ready() for follower in (*self._followers, *self._lineage.followers.values()))
        return not self._comm.allreduce(np.array([must_wait], np.uint8), "max")[0]

    def _offer_state(self) -> None:
        """Sends the processes that have asked to join the addresses from which to fetch the state. Collective.

        The state served is the current one, or the copy that was made for an earlier newcomer.
        """
        join_server, comm = self._lineage.open_join_server(), self._comm
        private = self._find_rank_specific_objects(comm)
        if not self._source:
            image = self._image(comm.size, private)
            nbytes = sum(tensor.nbytes for tensor in (*image.common.values(), *image.others.values()))
            steps = StepLog(self._replay_optimizer, comm.rank, comm.size, nbytes) if self._replay_optimizer else None
            optimizer = self._state.optimizer
            stepping = None if has_own_state(optimizer) else getattr(optimizer, "optimizer", None)
            self._source = StateSource(image, stepping, steps, comm.members, join_server, comm.timeout)
        addresses, divided_among = zip(
            *comm.allgather_object((self._source.address, self._source.members)), strict=True
        )
        if all(len(members) == len(addresses) for members in divided_among):
            join_server.reply(addresses)
        else:  # A member was lost with its share of the log. The next grow() answers with new sources.
            self._close_source()

    def _close_source(self) -> None:
        if self._source:
            self._source.close()
            self._source = None

    @property
    def _replay_optimizer(self) -> torch.optim.Optimizer | None:
        """The inner optimizer, if newcomers can replay its steps because all ranks give it the same gradients."""
        optimizer = self._state.optimizer
        return (
            optimizer.optimizer
            if isinstance(optimizer, DistributedOptimizer) and not has_own_state(optimizer)
            else None
        )

    # A newcomer.

    def _fetch_state(self, addresses: list[str]) -> None:
        """Fetches and loads the members' state, and replays their later steps. Runs before this process is admitted."""
        self._close_fetch()
        self._fetch = StateFetch(addresses, self._lineage.settings.key)
        begin = time.monotonic()
        image = self._fetch.image()
        self._stats["fetch_seconds"] = time.monotonic() - begin
        self._stats["fetched_bytes"] = sum(t.nbytes for t in (*image.common.values(), *image.others.values()))
        self._load(image)
        self._replay()

    def _replay(self) -> None:
        """On a newcomer, replays the optimizer steps that the members have taken since it fetched their state.

        A failed download is not an error: _transfer() then has more to send.
        """
        if (fetch := self._fetch) and self._replay_optimizer:
            uncounted.add(self._replay_optimizer)  # The members' count includes these steps.
            try:
                fetch.follow(self._replay_optimizer)
            except OSError, ValueError:
                self._close_fetch()
            finally:
                uncounted.discard(self._replay_optimizer)
            self._stats["steps_taken"] = fetch.steps

    def _close_fetch(self) -> None:
        if self._fetch:
            self._fetch.close()
            self._fetch = None

    def _load(self, image: Image) -> None:
        tensors = {**image.common, **image.others}

        def tensor_of(key: str, strides: tuple[int, ...]) -> torch.Tensor:
            found = tensors[f"{name}.{key}"]
            if found.stride() == strides:
                return found
            return torch.empty_strided(found.shape, strides, dtype=found.dtype).copy_(found)

        for name, stateful in self._objects_to_transfer().items():
            if name in self._state or name in image.trees:
                state = rebuild(image.trees[name], tensor_of)
                if isinstance(state, str) and state == _PRIVATE_STATE_MARKER:
                    raise InvalidArgument(
                        f"Handover: each member has its own state of '{name}', so a new rank cannot get it; give the "
                        "object a method move(comm) that divides the work anew, and pass it in followers= instead"
                    )
                getattr(stateful, "load_common_state", stateful.load_state_dict)(state)

    # All.

    def _find_rank_specific_objects(self, comm: Communicator | ContinuingCommunicator) -> set[str]:
        """Returns the names of the objects whose state differs between members. Collective."""
        all_digests = comm.allgather_object(digests_of(self._objects_to_transfer()) if self._members else {})
        first: dict[str, bytes] = next(filter(None, all_digests), {})
        return {name for each in all_digests for name, digest in each.items() if first.get(name, digest) != digest}

    def _image(self, size: int, private: set[str]) -> Image:
        states = {
            name: getattr(each, "common_state", each.state_dict)() for name, each in self._objects_to_transfer().items()
        }
        return Image(*self._state.split(states | dict.fromkeys(private, _PRIVATE_STATE_MARKER), size))

    def _objects_to_transfer(self) -> dict[str, Any]:
        """Returns, by name, the objects whose state a newcomer gets: the Handover's and Follower.extra_state()."""
        return self._state | {
            f"{name} in {key}": stateful
            for key, follower in self._lineage.followers.items()
            for name, stateful in follower.extra_state(is_member=bool(self._members)).items()
            if not hasattr(stateful, "move") and all(stateful is not own for own in self._state.values())
        }

    def _apply_membership_change(self, step: int, begin: float) -> int:
        """Switches all objects that track the membership to the current members, and sends newcomers the state.

        Collective. Returns the members' step.
        """
        recovery = recovery_of(self._comm)
        before = set(self._members)
        self._members, (step, plans) = recovery.run(lambda: (recovery.comm.members, self._prepare(recovery.comm, step)))
        self._last_grow_admitted_ranks, journal().is_joining = not before.issuperset(self._members), False
        # Only here is it certain that all survivors have the same plans, and that no others will follow instead.
        for follower, plan in plans:
            follower.commit(plan)
        self._is_join_pending = False
        self._close_source()
        self._close_fetch()
        self._stats["seconds"] = time.monotonic() - begin
        if self._comm.rank == 0 or self._stats["fetched_bytes"]:
            log.info("members %s continue at step %d: %s", self._members, step, self._stats)
        return step

    def _prepare(self, comm: Communicator, step: int) -> tuple[int, list[tuple[Follower, Any]]]:
        """Runs the part of _apply_membership_change() that is retried if a rank is lost.

        Returns the members' step, and each Follower with the plan that its prepare() has returned for commit().
        """
        has_state, moving = comm.allgather(np.array([bool(self._members), self._is_join_pending])).reshape(-1, 2).T
        members = np.flatnonzero(has_state).tolist()
        if not members:
            raise Error("Handover: all ranks that had the state are lost; restart from a snapshot")
        change = Change(comm, members[0], is_join=bool(moving.any() or not has_state.all()))
        followers = self._ordered_followers(comm)
        if change.is_join:
            self._is_join_pending = True
            self._replay()
        plans = [(follower, follower.prepare(change)) for follower in followers]
        return self._transfer(comm, step, members) if change.is_join else step, plans

    def _ordered_followers(self, comm: Communicator) -> list[Follower]:
        """Returns the objects to notify of a membership change, in the same order on all ranks. Collective.

        A Follower that is registered with the communicator on only some ranks is unregistered here, and must then
        handle membership changes by itself.
        """
        own = dict(self._lineage.followers)
        shared = set(own).intersection(*comm.allgather_object(list(own)))
        for key in own.keys() - shared:
            del self._lineage.followers[key]
        unlisted = [own[key] for key in sorted(shared) if own[key] not in self._followers]
        # Cursors come first, since they may refuse the number of ranks.
        return [*self._cursors, *unlisted, *(each for each in self._followers if each not in self._cursors)]

    def _transfer(self, comm: Communicator, step: int, members: list[int]) -> int:
        """Gives newcomers the training state that they still lack, and returns the members' step. Collective.

        members: the ranks that have the up-to-date state.
        """
        random = RandomState()
        step, seed, counted = comm.broadcast_object((step, random.draw_seed(), journal().steps), root=members[0])
        image, self._stats["different_bytes"] = complete(
            comm, self._image(comm.size, self._find_rank_specific_objects(comm)), members
        )
        if image:
            self._load(image)
            journal().steps = max(journal().steps, counted)
            random.seed((seed + comm.members[comm.rank]) % (1 << 32))  # Ranks must not draw the same numbers.
        if isinstance(optimizer := self._state.optimizer, OptimizerWrapper):
            share_residuals(comm, optimizer.residuals(), members)
        return step


class _MoveAdapter(Follower):
    """Adapts a user's object to the Follower interface, by calling its move(comm) if it has that method.

    move() is called when ranks join, and with `on_loss` at every membership change.
    """

    def __init__(self, owner: Any, on_loss: bool) -> None:
        self._owner, self._moves_on_rank_loss = owner, on_loss

    def prepare(self, change: Change) -> None:
        if hasattr(self._owner, "move") and (change.is_join or self._moves_on_rank_loss):
            self._owner.move(change.comm)

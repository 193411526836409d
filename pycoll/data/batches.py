"""A batch sampler that all ranks iterate over in lockstep, and that tracks its position for checkpoints."""

import sys
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from ..base.arguments import check_name, check_whole
from ..base.logger import log
from ..base.migrations import lift_batches
from ..comm import Communicator, init
from ..errors import InvalidArgument
from ..runtime.membership.follower import Change, Follower, follower_of
from ..runtime.messages.agreement import agreement
from ..runtime.monitor.journal import journal
from ..training.state.state_dicts import VERSION, Entries
from .ledger import Ledger
from .loader import Loader, loader_of
from .plan import Epochs, Plan, Position, Shares
from .shards import fractions


@dataclass(frozen=True)
class Move:
    """The division of the rest of an epoch among the ranks after a membership change.

    position: where the epoch continues after the `fixed` batches.
    fixed: the batches that loaders have prefetched, whose division among the members is already settled.
    uncounted: the samples that each member has taken since gradients were last averaged.
    """

    position: Position
    members: list[int]
    weights: list[float]
    fixed: list[Shares]
    uncounted: Shares


class Batches:
    """Yields the indices of this rank's share of each global batch. Use it as a torch batch sampler, or with NumPy.

    ::

        batches = pycoll.data.Batches(len(dataset), 64, comm)
        for epoch in range(10):
            for x, y in DataLoader(dataset, batch_sampler=batches):
                loss = pycoll.data.scale(len(y), comm=comm) * mean_loss(model(x), y)

    All ranks take the same number of steps, with at least one sample in each, so none waits for a rank that has
    finished. Each pass advances the epoch. The sample order depends only on seed and epoch, so a checkpoint resumes at
    the next sample on any number of ranks. If fewer samples than ranks remain in its epoch, "keep" takes the missing
    ones from the start of the epoch.

    Construction is collective: ranks compare the arguments, all of which must be the same.

    Args:
        count: samples in the data set.
        batch: the global batch size; at least one sample per rank.
        comm: the communicator, by default ``pycoll.init()``.
        shuffle: a new order in every epoch; else 0, 1, 2, ...
        seed: the seed for shuffling.
        weights: the ranks' relative shares of a batch, ``measured_speeds()`` for example.
        last: how to handle a smaller last batch: "keep" it (merged into the previous batch if it has fewer samples than
            ranks), "drop" it, or "wrap": fill it from the start of the epoch.

    Raises:
        InvalidArgument: raised on all ranks; names the invalid argument.
        MismatchError: ranks have different arguments.
    """

    _is_resuming = False  # from load_state_dict() until the next pass
    _is_in_order = True  # Its loader delivers batches in the order in which it took them.

    def __init__(
        self,
        count: int,
        batch: int,
        comm: Communicator | None = None,
        *,
        shuffle: bool = True,
        seed: int = 0,
        weights: Sequence[float] | None = None,
        last: str = "keep",
    ) -> None:
        comm = init() if comm is None else comm
        with agreement(comm, "Batches") as facts:
            check_whole("Batches", "batch", batch, comm.size)
            check_whole("Batches", "count", count, batch if last == "drop" else comm.size)
            check_name("Batches", "last", last, ("keep", "drop", "wrap"))
            shares = fractions("Batches", comm.size, weights)
            facts.update(count=count, batch=batch, shuffle=shuffle, seed=seed, weights=shares, last=last)
        self._epochs = Epochs(int(count), int(batch), shuffle, np.asarray(seed).tolist(), last)
        self._cursor = Cursor(self._epochs, comm, shares.tolist())

    @property
    def epoch(self) -> int:
        """The current epoch, counted from 0. It advances when a pass reaches the end of the epoch."""
        return self._cursor.epoch

    def __len__(self) -> int:
        """Steps in a whole epoch."""
        return len(self._epochs.ends(0, self._epochs.count, len(self._cursor.plan.members)))

    def __iter__(self) -> Iterator[list[int]]:
        cursor = self._cursor
        cursor.begin_pass()
        loader = loader_of(self, sys._getframe(1), cursor.position(), cursor.member)
        self._is_resuming, self._is_in_order = False, loader is None or loader.is_in_order
        return _Pass(cursor, loader)

    def set_epoch(self, epoch: int) -> None:
        """Starts epoch `epoch` from its first batch, unless load_state_dict() has just restored a position in it.

        Samples of lost ranks that still have to be repeated are kept, unless this call moves to an earlier position.
        """
        cursor = self._cursor
        now, done, again = cursor.position()
        if self._is_resuming and epoch == now:
            return
        if (epoch, 0) < (now, done):
            cursor.reset(cursor.plan.at(Position(int(epoch), 0, [])))
        else:
            cursor.follow(cursor.plan.at(Position(int(epoch), 0, again[max(done - self._epochs.count, 0) :])))

    def state_dict(self, steps: int | None = None, members: Collection[int] | None = None) -> dict[str, Any]:
        """Returns the current position. After the last batch, this is the start of the next epoch.

        steps: the number of batches completed in the latest pass; by default those that were delivered to your loop,
            directly or by a DataLoader. Pass it if something else prefetches.
        members: the member numbers of the ranks whose gradients went into the last step; pass `optimizer.members` if
            ranks may be lost. The other members' samples, from that step on, are repeated at the end of the epoch.

        Raises InvalidArgument within a pass of a DataLoader with ``in_order=False``.
        """
        cursor, used = self._cursor, self._cursor.used
        if not self._is_in_order and cursor.pass_begin < used < len(cursor.plan):
            raise InvalidArgument(
                "Batches: a DataLoader with in_order=False has no position within an epoch; pass in_order=True, or "
                "save between epochs"
            )
        if steps is not None:
            least, most = max(-cursor.pass_begin, 0), len(cursor.plan) - cursor.pass_begin
            used = cursor.pass_begin + check_whole("Batches", "steps", steps, least, most)
        if members is not None:
            cursor.ledger.lose(set(cursor.plan.members) - set(members), used)
        epoch, done, again = cursor.plan.position(used, cursor.ledger.owed(used))
        return {
            "version": VERSION,
            "epoch": epoch,
            "done": done,
            "count": self._epochs.count,
            "seed": self._epochs.seed,
            "again": np.argsort(self._epochs.order(epoch))[again].tolist() if again else [],  # places in the order
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resumes from `state`, even with different ranks, weights or batch size.

        Raises InvalidArgument, and changes nothing, if `state` is damaged, has a newer format, or was saved with
        another sample count or seed.
        """
        saved = Entries("Batches", lift_batches(state), self._cursor.rank).versioned()
        for key, expected in (("count", self._epochs.count), ("seed", self._epochs.seed)):
            if not np.array_equal(saved.get(key), expected):
                raise InvalidArgument(
                    f"Batches: the checkpoint's {key} is {state[key]!r}, but this sampler's is {expected}"
                )
        epoch, done = saved.whole("epoch"), saved.whole("done")
        places = saved.wholes("again", self._epochs.count)
        if done > self._epochs.count + len(places):
            raise saved.wrong("done", f"at most the epoch's {self._epochs.count + len(places)} samples")
        again = self._epochs.order(epoch)[places].tolist() if places else []
        self._cursor.reset(self._cursor.plan.at(Position(epoch, done, again), defers=bool(again)))
        self._is_resuming = True

    def move(self, comm: Communicator, members: Collection[int] | None = None) -> None:
        """Redistributes the rest of the epoch after a lost rank or ``comm.grow()``; a running ``for`` loop continues.

        Batches that a DataLoader has prefetched stay as they are, so it must prefetch equally far on all ranks. The
        ranks' weights are discarded if the number of ranks changes.

        comm: the new communicator. All of its ranks call this after the same batch.
        members: the member numbers of the ranks whose gradients went into the last step, as in state_dict().
        """
        cursor = self._cursor
        cursor.check_size(comm.size)
        cursor.warns_of_losses = False
        if members is not None:
            cursor.ledger.lose(set(cursor.plan.members) - set(members), cursor.used)
        cursor.commit((comm.rank, cursor.plan_move(comm, cursor.prefetched)))


follower_of.register(Batches, lambda batches: batches._cursor)


class Cursor(Follower):
    """Tracks how far this rank has iterated through a Batches, and redivides the epoch when ranks leave or join."""

    ledger: Ledger
    used: int
    warns_of_losses = True  # until the program shows that it redistributes batches, or has been warned

    def __init__(self, epochs: Epochs, comm: Communicator, weights: list[float]) -> None:
        self._epochs, self.rank, self.member = epochs, comm.rank, comm.members[comm.rank]
        self.reset(Plan(epochs, Position(0, 0, []), comm.members, weights))

    def reset(self, plan: Plan) -> None:
        """Switches to `plan`, and forgets which samples were taken before."""
        self.ledger = Ledger(plan, self.member)
        self.follow(plan)

    def follow(self, plan: Plan) -> None:
        """Switches to `plan`, and keeps the ledger of the samples taken so far."""
        self.plan = plan if len(plan) else plan.at(plan.position(0))
        self.ledger.follow(self.plan)
        self.epoch = self.plan.epoch
        # Batches of the plan: given to a loader, delivered by it to the loop, and delivered when the pass began.
        self.handed = self.used = self.pass_begin = 0

    def position(self) -> Position:
        return self.plan.position(self.used)

    def begin_pass(self) -> None:
        """Starts an iteration. Batches that an earlier loader prefetched and did not deliver are yielded again."""
        if self.used == len(self.plan):
            self.follow(self.plan.at(self.position()))
        self.handed, self.pass_begin, self.epoch = self.used, self.used, self.plan.epoch

    @property
    def prefetched(self) -> int:
        """The number of batches that a loader has taken and not delivered yet."""
        return self.handed - self.used

    def is_ready(self) -> bool:
        """Whether ranks may join now: the epoch must have samples left for their shares of the prefetched batches."""
        _, done, again = self.plan.inside(self.handed)
        return self._epochs.count + len(again) - done >= self.prefetched * len(self.plan.members)

    def prepare(self, change: Change) -> tuple[int, Move]:
        """Returns this rank's index in the new communicator, and the division of the rest of the epoch. Collective.

        Rank `change.root` computes the division and broadcasts it.
        """
        comm, root = change.comm, change.root
        prefetched = int(comm.allreduce(np.array([self.prefetched]), "max")[0])
        self.check_size(comm.size)
        move = self.plan_move(comm, prefetched) if comm.rank == root else None
        return comm.rank, comm.broadcast_object(move, root=root)

    def commit(self, plan: tuple[int, Move]) -> None:
        prefetched, in_pass = self.prefetched, self.used - self.pass_begin
        self.rank, move = plan
        self.member = move.members[self.rank]
        new = Plan(self._epochs, move.position, move.members, move.weights, move.fixed, defers=True)
        self.ledger = Ledger(new, self.member, move.uncounted, self.ledger.averages)
        self.follow(new)
        self.handed, self.pass_begin = prefetched, -in_pass

    def warn_of_skipped_samples(self) -> None:
        """Warns once, on the first survivor, if the plan still gives samples to a lost rank."""
        if self.warns_of_losses and (lost := journal().lost) and not lost.isdisjoint(self.plan.members):
            self.warns_of_losses = False
            if self.member == next((each for each in self.plan.members if each not in lost), None):
                log.warning(
                    "Batches: a lost rank's share of each batch is skipped; to divide it among the survivors, pass "
                    "the Batches to a pycoll.Handover, and call its grow() after each step"
                )

    def check_size(self, size: int) -> None:
        if size > (batch := self._epochs.batch):
            raise InvalidArgument(f"Batches: a batch has {batch} samples, wanted one for each of {size} ranks")

    def plan_move(self, comm: Communicator, prefetched: int) -> Move:
        """Divides the rest of the epoch among the ranks of `comm`.

        prefetched: the most batches that any rank has prefetched.
        """
        old = self.plan
        uncounted = self.ledger.uncounted(self.used)
        end = min(max(self.used + prefetched, len(old.fixed)), len(old))
        fixed = [old.shares(i) for i in range(self.used, end)]
        owed = [
            sample
            for shares in (uncounted, *fixed)
            for member in old.members
            if member not in comm.members or (shares is uncounted and member in self.ledger.lost)
            for sample in shares.pop(member, [])
        ]
        position = old.fill(fixed, old.inside(end, owed), comm.members) if fixed else old.position(end, owed)
        weights = old.weights if comm.size == len(old.members) else [1 / comm.size] * comm.size
        return Move(position, comm.members, weights, fixed, uncounted)


class _Pass:
    """An iterator over Batches that, unlike a generator, can yield again after it has raised StopIteration.

    A DataLoader calls next() again for each batch that it delivers, and by then move() may have made the epoch longer.
    """

    def __init__(self, cursor: Cursor, loader: Loader | None) -> None:
        self._cursor, self._loader = cursor, loader
        self._ahead = loader.prefetches if loader else 0
        self._calls = 0
        self._epoch: int | None = None

    def __iter__(self) -> _Pass:
        return self

    def __next__(self) -> list[int]:
        cursor, plan = self._cursor, self._cursor.plan
        if not self._calls:
            self._epoch = plan.epoch
            if self._loader:
                self._loader.begin()
        self._calls += 1
        if self._epoch != plan.epoch:
            raise StopIteration
        has_next = cursor.handed < len(plan)
        cursor.handed += has_next
        if self._calls > self._ahead and cursor.prefetched:  # The loader delivers a batch.
            cursor.used += 1
            cursor.ledger.take()
        if has_next:
            cursor.warn_of_skipped_samples()
            samples = plan.share(cursor.handed - 1, cursor.member)
            return self._loader.task(samples, plan.epoch) if self._loader else samples
        if cursor.used == len(plan):
            cursor.epoch, self._epoch = plan.epoch + 1, None
        raise StopIteration

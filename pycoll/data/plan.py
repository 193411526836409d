"""Computes which member (a rank of the job) takes which samples in each remaining batch of an epoch."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from .shards import by_index

#: Samples by member.
Shares = dict[int, list[int]]


class Position(NamedTuple):
    """A position in an epoch.

    An epoch consists of all samples in that epoch's order, followed by the samples in `again`, which are repeated.
    `done` counts the samples of this sequence that have been consumed.
    """

    epoch: int
    done: int
    again: list[int]


@dataclass
class Epochs:
    """The sample order and batch boundaries of each epoch. Its fields are the arguments of Batches with those names."""

    count: int
    batch: int
    shuffle: bool
    seed: Any
    last: str
    _latest: tuple[int, np.ndarray] | None = field(default=None, repr=False)

    def order(self, epoch: int) -> np.ndarray:
        """Returns all samples in the order of `epoch`, int64[count]."""
        if self._latest is None or self._latest[0] != epoch:
            shuffled = np.random.default_rng([self.seed, epoch]).permutation if self.shuffle else np.arange
            self._latest = epoch, shuffled(self.count)
        return self._latest[1]

    def samples(self, position: Position, places: range) -> list[int]:
        """Returns the samples at the indices `places` of an epoch. Indices past its end wrap around."""
        order, total = self.order(position.epoch), self.count + len(position.again)
        wrapped = (place % total for place in places)
        return [int(order[i]) if i < self.count else position.again[i - self.count] for i in wrapped]

    def ends(self, done: int, total: int, ranks: int) -> list[int]:
        """Returns the end index of each batch from index `done` on, in an epoch of `total` samples."""
        whole, rest = divmod(max(total - done, 0), self.batch)
        ends = [done + (i + 1) * self.batch for i in range(whole)]
        if rest and self.last == "wrap":
            ends.append(done + (whole + 1) * self.batch)
        elif rest and self.last == "keep":
            if rest >= ranks or not ends:
                ends.append(max(total, done + ranks))
            else:
                ends[-1] = total
        return ends


class Plan:
    """An immutable schedule of the batches from `start` to the end of its epoch, and of each member's share of them.

    fixed: batches that come first and are divided already, because loaders had prefetched them when the members
        changed.
    defers: if fewer samples than members are left, move them to the next epoch, instead of padding the last batch with
        repeated samples.
    """

    def __init__(
        self,
        epochs: Epochs,
        start: Position,
        members: list[int],
        weights: list[float],
        fixed: Sequence[Shares] = (),
        defers: bool = False,
    ) -> None:
        self.epoch, self.members, self.weights, self.fixed = start.epoch, members, weights, fixed
        self._epochs, self._start, self._total = epochs, start, epochs.count + len(start.again)
        few = defers and epochs.last == "keep" and self._total - start.done < len(members)
        self._deferred = epochs.samples(start, range(start.done, self._total)) if few else []
        self._ends = [start.done, *([] if few else epochs.ends(start.done, self._total, len(members)))]

    def __len__(self) -> int:
        return len(self.fixed) + len(self._ends) - 1

    def at(self, start: Position, defers: bool = False) -> Plan:
        """Returns a plan for the same members and weights that begins at `start`."""
        return Plan(self._epochs, start, self.members, self.weights, defers=defers)

    def share(self, number: int, member: int, wraps: bool = True) -> list[int]:
        """Returns a member's samples in batch `number`.

        wraps: whether to include the samples from the start of the epoch that only pad its last batch.
        """
        if number < len(self.fixed):
            return list(self.fixed[number][member])
        begin, end = self._ends[number - len(self.fixed) : number - len(self.fixed) + 2]
        rank, size = self.members.index(member), len(self.members)
        # One sample each, the rest by weight.
        extra = by_index(max(end - begin - size, 0), size, self.weights)[rank]
        stop = min(begin + extra.stop + rank + 1, end if wraps else self._total)
        return self._epochs.samples(self._start, range(begin + extra.start + rank, stop))

    def shares(self, number: int) -> Shares:
        """Returns all members' samples in batch `number`."""
        return {member: self.share(number, member) for member in self.members}

    def position(self, taken: int, owed: Sequence[int] = ()) -> Position:
        """Returns the position after `taken` batches, with the samples in `owed` appended to the epoch for repetition.

        After the last batch, this is the start of the next epoch, unless `owed` has samples.
        """
        if taken == len(self) and not owed:
            return Position(self.epoch + 1, 0, self._deferred)
        fixed = [sample for shares in self.fixed[taken:] for share in shares.values() for sample in share]
        return self.inside(taken, [*fixed, *owed])

    def inside(self, taken: int, owed: Sequence[int] = ()) -> Position:
        """Returns the position after `taken` batches, like position(), but never advances to the next epoch.

        The prefetched batches in `self.fixed` all count as taken.
        """
        done = min(self._ends[max(taken - len(self.fixed), 0)], self._total)
        return Position(self.epoch, done, [*self._start.again, *owed])

    def fill(self, fixed: Sequence[Shares], position: Position, members: Sequence[int]) -> Position:
        """Gives new members a share in each of the prefetched batches `fixed`, which it changes in place.

        Their samples are taken from `position` on. Returns the position after those samples.
        """
        lacking = [(shares, member) for shares in fixed for member in members if member not in shares]
        done, total = position.done, self._epochs.count + len(position.again)
        per_member = max(min(self._epochs.batch // len(members), (total - done) // max(len(lacking), 1)), 1)
        for shares, member in lacking:
            shares[member] = self._epochs.samples(position, range(done, done + per_member))
            done += per_member
        return position._replace(done=min(done, total))

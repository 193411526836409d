"""Tracks which samples have contributed to a gradient average, so that a lost rank's other samples can be repeated."""

import threading
import time
import weakref
from collections import deque
from collections.abc import Collection

from .plan import Plan, Shares

_MAX_PLANS = 4096  # that a ledger keeps: a step, or the wait for the next move, spans fewer epochs
_MAX_UNCOUNTED_BATCHES = 1024  # that a loop may take between its last backward pass and the step

_ledgers: weakref.WeakSet[Ledger] = weakref.WeakSet()
_lock = threading.Lock()  # ranks may be threads


def note_average(member: int, members: Collection[int], backward_ns: int | None) -> None:
    """Tells the Batches of `member` that gradients were averaged over `members`.

    backward_ns: time.perf_counter_ns() of the last backward pass, or None. Batches that were taken after that time are
        not part of this average.
    """
    with _lock:
        ledgers = [ledger for ledger in _ledgers if ledger.member == member]
    for ledger in ledgers:
        ledger.count(members, backward_ns)


class Ledger:
    """Records which batches of one rank's Batches sampler have contributed to a gradient average.

    Batches are numbered from 0 across all plans, where a Plan is the schedule for the rest of one epoch.

    earlier: by member, the samples that were taken before this ledger began and are in no average yet.
    averages: whether an optimizer reports its averages through note_average(); if not, each batch counts as one step.
    """

    def __init__(self, plan: Plan, member: int, earlier: Shares | None = None, averages: bool = False) -> None:
        self.member, self.averages = member, averages
        self.lost: set[int] = set()
        self._earlier = dict(earlier or {})
        self._plans = deque([(0, plan)], _MAX_PLANS)  # each with the number of its first batch
        self._taken = 0
        self._taken_ns: deque[int] = deque(maxlen=_MAX_UNCOUNTED_BATCHES)  # of the batches since the last average
        self._counted: dict[int, int] = {}  # by member, the number of its first batch that is in no average
        with _lock:
            _ledgers.add(self)

    def follow(self, plan: Plan) -> None:
        """Notes that the next batches come from `plan`."""
        if self._plans[-1][0] == self._taken:
            self._plans.pop()
        self._plans.append((self._taken, plan))

    def take(self) -> None:
        """Notes that the training loop has received one more batch."""
        self._taken += 1
        self._taken_ns.append(time.perf_counter_ns())

    def count(self, members: Collection[int], backward_ns: int | None = None) -> None:
        """Marks the batches that `members` took up to the time `backward_ns` as averaged; by default all of them."""
        while self._taken_ns and (backward_ns is None or self._taken_ns[0] <= backward_ns):
            self._taken_ns.popleft()
        self.averages = True
        counting = set(members) - self.lost
        self._counted.update(dict.fromkeys(counting, self._taken - len(self._taken_ns)))
        for member in counting & self._earlier.keys():
            del self._earlier[member]

    def lose(self, members: Collection[int], used: int) -> None:
        """Records that `members` were lost, and missed the step that ended after `used` batches of the latest plan."""
        last = max(self._plans[-1][0] + used - 1, 0)
        for member in members:
            self._counted[member] = min(self._counted.get(member, 0 if self.averages else last), last)
        self.lost.update(members)

    def uncounted(self, used: int) -> Shares:
        """Returns each member's samples that no gradient average includes, after `used` batches of the latest plan."""
        known = self._plans[-1][1].members if self.averages else self.lost
        return {member: self._uncounted_samples_of(member, used) for member in known}

    def owed(self, used: int) -> list[int]:
        """Returns the lost members' samples that no gradient average includes, and that must therefore be repeated."""
        return [sample for member in sorted(self.lost) for sample in self._uncounted_samples_of(member, used)]

    def _uncounted_samples_of(self, member: int, used: int) -> list[int]:
        samples = list(self._earlier.get(member, []))
        ends = [*(first for first, _ in self._plans), self._plans[-1][0] + used][1:]
        for (first, plan), end in zip(self._plans, ends, strict=True):
            for number in range(max(self._counted.get(member, 0), first), end):
                samples += plan.share(number - first, member, wraps=False)
        return samples
